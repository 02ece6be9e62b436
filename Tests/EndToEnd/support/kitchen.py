"""Sample data for the views of the console that `hypha demo` leaves empty: workflows, tasks, a queue group, costs and context."""

import requests

from support.cluster import poll

# The dish whose order becomes a dead letter, and whose dinner fails.
HOPELESS = "soufflé"
DESSERT = {"steps": [
    {"id": "whip", "capability": "bake", "input": "{{input}}"},
    {"id": "chill", "wait": {"for_ms": 300}, "depends_on": "whip"}]}
DINNER = {"description": "Plan, buy, cook and serve a dinner", "steps": [
    {"id": "plan", "capability": "cook", "input": "{{input}}"},
    {"id": "shop", "capability": "taste", "for_each": "plan.ingredients", "input": "{{item}}"},
    {"id": "confirm", "when": "input.guests > 8", "depends_on": "plan", "approve": {"question": "Cook {{input.dish}} for {{input.guests}} guests?"}},
    {"id": "cook", "capability": "cook", "input": "{{input}}", "depends_on": ["shop", "confirm"], "retry": {"attempts": 3, "delays_ms": [100]}},
    {"id": "dessert", "workflow": "dessert", "input": "{{input}}", "depends_on": ["shop", "confirm"]},
    {"id": "serve", "capability": "taste", "depends_on": ["cook", "dessert"]}]}
SETTINGS = {
    "agents/ada": {"public_profile": {"name": "Ada"}},
    "agents/bob": {"capabilities": ["bake", "cook", "taste"], "public_profile": {"name": "Bob"}},
    "workflows/dessert": DESSERT,
    "workflows/dinner": DINNER,
    "prices/large": {"input": 3, "output": 15},
    "prices/small": {"input": 0.25, "output": 1.25},
    "budgets/workflow/dinner": {"usd": 0.5, "per": "execution"},
    "budgets/agent/apprentice": {"usd": 0},
    "context/kitchen/menu": {"value": ["ramen", "lasagne", "tagine"]},
    "context/kitchen/tonight": {"value": {"dish": "ramen", "guests": 4}},
}
TRACEBACK = 'Traceback (most recent call last):\n  File "kitchen/cook.py", line 31, in cook\n    oven.open_door()\nOvenError: it has collapsed'


def fill(sample):
    """Adds the data to the cluster of a `support.console.Sample`."""
    for path, body in SETTINGS.items():
        sample.send("PUT", f"/api/{path}", body)
    sample.send("POST", "/api/chats", {"id": "kitchen", "created_by": "ada", "participants": ["bob"]})
    for agent, remark in [("ada", "We need more basil."), ("bob", "The oven is free.")]:
        sample.send("POST", "/api/chats/kitchen/messages", {"from": agent, "content": remark})
    order = reject_an_order(sample)
    for scope, pattern in [("kitchen.sauce", "slow"), ("kitchen.bread", "knead well")]:
        sample.send("POST", "/api/events", {"type": "reward", "scope": scope, "trace_id": "table-4", "agent_id": "bob",
                                            "parent_ids": [order], "payload": {"pattern": pattern, "value": 0.5}})
    cook_dinners(sample)


def reject_an_order(sample) -> str:
    """Turns an order into a dead letter, and returns its id."""
    with requests.Session() as session:
        session.trust_env = False
        options = {"topic": "kitchen.orders", "group": "kitchen", "ack": "manual", "max_attempts": 1}
        with session.get(f"{sample.url}/api/stream", params=options, stream=True, timeout=30) as stream:
            event = {"topic": "kitchen.orders", "type": "ordered", "source": "ada", "data": HOPELESS, "correlation_id": "table-4"}
            order = sample.send("POST", "/api/events", event)["id"]
            lines = stream.iter_lines(chunk_size=1)
            next(line for line in lines if order.encode() in line)
            sample.send("POST", "/api/groups/kitchen/nack", {"id": order})
            sample.first("/api/events?topic=hypha.dead_letters.kitchen")
    return order


def cook_dinners(sample):
    """Leaves a completed task, and three dinners: one has completed, one has failed, and one waits for an approval."""
    sample.send("POST", "/api/tasks", {"description": "taste the curry", "skills_required": ["taste"], "created_by": "ada"})
    for dish, guests in [("ramen", 4), (HOPELESS, 2), ("tagine", 12)]:
        sample.send("POST", "/api/workflows/dinner/execute?wait_ms=0", {"input": {"dish": dish, "guests": guests}})
    wanted = ["executions?workflow=dinner&status=completed", "executions?workflow=dinner&status=failed", "approvals", "tasks?status=completed"]

    def work() -> bool:
        for task in sample.send("POST", "/api/tasks/claim", {"agent_id": "bob", "wait_ms": 200}):
            perform(sample, task)
        return all(sample.get(f"/api/{path}") for path in wanted)

    poll(work, 120, "the dinners have ended", every=0)


def perform(sample, task: dict):
    def report(action: str, **fields):
        sample.send("POST", f"/api/tasks/{task['id']}/{action}", {"agent_id": "bob", "token": task["token"]} | fields)

    step = task.get("step")
    usage = {"model": "large" if step == "plan" else "small", "prompt_tokens": 2_400, "completion_tokens": 300}
    report("log", message=f"starting on {step or task['description']}")
    if step == "cook" and task["input"]["dish"] == HOPELESS:
        report("log", message=TRACEBACK, level="error")
        report("fail", reason=TRACEBACK.splitlines()[-1], usage=usage)
    else:
        report("complete", result={"ingredients": ["onions", "stock", "herbs"]} if step == "plan" else "done", usage=usage)
