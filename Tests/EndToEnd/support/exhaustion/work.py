"""Cases for agents, chats, tasks, workflows and votes."""

import signal

from support.exhaustion.events import to_shared_context
from support.exhaustion.table import Section, Steps, move
from support.journal import begin
from support.probes.agents import chat
from support.probes.inputs import DAY, DELETE, HOUR, PATCH, POST, PUT, WEEK, fields, introduce, names
from support.probes.work import CAPABILITIES, WORK, WORKFLOW_SIZES, execute, finish_labelled, includes


def register(c) -> bytes:
    return introduce(c.name)


def new_agent(c, number: int) -> bytes:
    return PUT(f"/api/agents/{c.item(number)}", {}, by=c.item(number))


def agent(c, number: int, size: int = 0) -> str:
    """Registers another agent of the caller."""
    name = c.item(number).ljust(size, "x")
    c.must(PUT(f"/api/agents/{name}", {}, by=name))
    return name


def profile(c, data: dict) -> bytes:
    return PATCH(f"/api/agents/{c.name}", {"public_profile": data})


def drop_dialogue(c) -> bytes:
    return DELETE(f"/api/agents/{c.name}/attention/0")


case = Section("Agents")
case.count("agents", "agents", take=new_agent,
           says="DELETE /api/agents/{agent_id}", back=lambda c: DELETE(f"/api/agents/{c.item(0)}", by=c.item(0)))
case.count("prompt_agents", "prompt agents", take=lambda c, n: POST("/compat/aethermind/api/agents", {"name": c.item(n), "model": "m"}),
           says="delete some", back=lambda c: DELETE(f"/compat/aethermind/api/agents/{c.item(0)}"))
case("profile_fields", "fields of `public_profile`, of `metadata`", share=2, status=400,
     prepare=lambda c: introduce(c.name, public_profile=fields(254)), take=lambda c, n: profile(c, {str(n): 0}),
     says="nest further data", back=lambda c: profile(c, {"0": {"0": 0, "1": 0}, "1": None}))
case("agent_bytes", "an agent as a whole; its attention queue with all states", share=4, status=413, prepare=register,
     take=lambda c, n: profile(c, {str(n): "x" * 1_000_000}), **to_shared_context(lambda c: profile(c, {"0": None})))
case("attention_bytes", "an agent as a whole; its attention queue with all states", share=2, status=413, prepare=register,
     take=lambda c, n: PUT(f"/api/agents/{c.name}/attention/{n}", {"state": "x" * 1_000_000}), **to_shared_context(drop_dialogue))
case("dialogues", "dialogues in an attention queue", share=1_000, status=409, slow=True, prepare=register,
     take=lambda c, n: PUT(f"/api/agents/{c.name}/attention/{n}", {}),
     says="DELETE /api/agents/{agent_id}/attention/{dialogue_id}", back=drop_dialogue)


def containers(create):
    """Registers each caller. The operator also creates the container that all share, and another one."""
    return lambda c: c.must(register(c), *map(create, ("shared", "other") if c.name == "operator" else ()))


def join(c, number: int) -> bytes:
    return PUT(f"/api/chats/{c.place}/members/{c.item(number)}", {}, by=c.item(number))


def leave(c, number: int) -> bytes:
    return DELETE(f"/api/chats/{c.place}/members/{c.item(number)}", by=c.item(number))


def request_turn(c, number: int) -> bytes:
    c.must(new_agent(c, number), join(c, number))
    return POST("/api/chats/shared/speaker/request", {}, by=c.item(number))


def long_turns(c):
    CHATS(c)
    c.t.send(PATCH("/api/chats/shared/speaker", {"slot_ms": HOUR * 1_000}))


def end_turn(c) -> bytes:
    # An agent that waits already may repeat its request.
    c.must(request_turn(c, 7))
    return POST("/api/chats/shared/speaker/release", {}, by=c.item(0))


CHATS = containers(lambda id: chat(id, by="operator"))

case = Section("Chats and turns")
case.count("chats", "chats", prepare=register, take=lambda c, n: chat(c.item(n), by=c.name),
           says="DELETE /api/chats/{id}", back=lambda c: DELETE(f"/api/chats/{c.item(0)}"))
case("chats_of_agent", "chats of one agent", share=5_000, status=409, slow=True, prepare=register,
     take=Steps(new_agent, lambda c, n: chat(c.item(n), by=c.item(n), participants=["second"])),
     says="it must leave one", back=lambda c: c.t.send(DELETE(f"/api/chats/{c.item(0)}/members/second", by="second")))
case("members", "members of a chat", share=5_000, status=409, slow=True, prepare=CHATS,
     take=Steps(new_agent, join), says="remove one", back=lambda c: leave(c, 0))
case("former_members", "agents that were ever in a chat", share=16_384, status=409, slow=True, prepare=CHATS,
     take=Steps(new_agent, join, leave), says="create a new chat", back=move)
# The first agent gets the turn and does not wait.
case("turn_queue", "agents that wait for a turn", share=501, status=409, slow=True, prepare=long_turns,
     take=request_turn, says="after a turn has ended", back=end_turn)


def cancel_and_delete_task(c) -> bytes:
    c.must(DELETE(f"/api/tasks/{c.item(0)}"))
    return DELETE(f"/api/tasks?id={c.item(0)}", by=c.name)


def end_vote_and_wait_a_week(c):
    c.must(DELETE(f"/api/votes/{c.item(0)}"))
    c.t.advance(WEEK + HOUR)


def define(name: str, input=None) -> bytes:
    return PUT(f"/api/workflows/{name}", {"steps": [WORK | {"input": input}]})


def cancel_execution(c) -> bytes:
    return POST(f"/api/executions/{c.item(0)}/cancel")


def auction(id: str) -> bytes:
    return POST("/api/tasks", {"id": id, "description": "d", "choose": "bids", "bid_ms": HOUR * 1_000}, by="operator")


def own_task(c) -> bytes:
    c.must(register(c))
    return POST("/api/tasks", {"id": c.name, "description": "d", "assigned_to": [c.name]}, by=c.name)


def receive_message(c) -> bytes:
    [task] = c.t.send(c.signed(POST("/api/tasks/claim", {"wait_ms": 10_000}, by=c.name)))
    path, claim = f"/api/tasks/{c.name}/journal", {"token": task["token"]}
    begun = c.t.send(c.signed(POST(path, claim | {"entries": [begin("receive", "mail")]}, by=c.name)))
    return POST(path, claim | {"after": begun["head"], "collect": True}, by=c.name)


case = Section("Tasks")
case("unread_messages", "unread [messages](journal.md#messages) of a task or execution", share=1_000, prepare=own_task,
     take=Steps(lambda c, n: POST(f"/api/tasks/{c.name}/messages", {"data": n}, by=c.name)),
     says="when it has received some", back=receive_message)
case.count("tasks", "tasks",
           take=lambda c, n: POST("/api/tasks", {"id": c.item(n), "description": "d"}, by=c.name),
           says="DELETE /api/tasks", back=cancel_and_delete_task)
case.count("running_executions", "running executions of workflows", "running executions of one caller",
           take=lambda c, n: execute(c.item(n), [WORK]), says="cancel some", back=cancel_execution)
case("execution_bytes", "memory for running executions", flags=("--documents-bytes", "16MiB"), share=range(19, 23),
     take=lambda c, n: execute(c.item(n), [WORK], "x" * 100_000), says="cancel some", back=cancel_execution)
case("finished_execution_bytes", "memory for finished executions", flags=("--documents-bytes", "1MiB"), share=range(25, 33),
     take=lambda c, n: finish_labelled(c.item(n)), says="DELETE /api/executions?end_at",
     back=lambda c: DELETE("/api/executions?end_at=2099-01-01T00:00:00Z"))
case.count("workflows", WORKFLOW_SIZES, take=lambda c, n: define(f"{c.name}{n}"),
           says="DELETE /api/workflows/{name}", back=lambda c: DELETE(f"/api/workflows/{c.name}0"))
case.count("schedules", "schedules", prepare=lambda c: define(c.name),
           take=lambda c, n: PUT(f"/api/schedules/{c.name}{n}", {"workflow": c.name, "every_ms": DAY * 1_000}),
           says="DELETE /api/schedules/{name}", back=lambda c: DELETE(f"/api/schedules/{c.name}0"))
case("unsettled_versions", "versions of a workflow that may not have reached all members", share=1_000, slow=True,
     node={"peer": True, "durable": True}, prepare=lambda c: c.t.cluster[1].child.send_signal(signal.SIGSTOP),
     take=Steps(lambda c, n: define(c.name, n)), says="retry later", back=lambda c: c.t.cluster[1].child.send_signal(signal.SIGCONT))
case("bids", "agents that bid for a task", share=500, status=409, slow=True, prepare=containers(auction),
     take=lambda c, n: POST(f"/api/tasks/{c.place}/bids", {"price": 0}, by=agent(c, n)), says="bid for another task", back=move)
case("relations", CAPABILITIES, share=5, take=lambda c, n: includes(c.item(n), names(1_000 if c.name == "first" else 10)),
     says="PUT /api/capabilities/{name}", back=lambda c: includes(c.item(0), []))


def vote(id: str, by: str = "operator") -> bytes:
    return POST("/api/votes", {"id": id, "question": "q", "options": ["a", "b"], "closes_in_ms": DAY * 1_000}, by=by)


BALLOTS = {"status": 409, "prepare": containers(vote), "says": "open another vote", "back": move}

case = Section("Accounts and votes")
case.count("votes", "votes", node={"shifted_clock": True}, prepare=register, take=lambda c, n: vote(c.item(n), c.name),
           says="a week after they end", back=end_vote_and_wait_a_week)
case("ballots", "options of a vote; agents that vote", share=5_000, slow=True, **BALLOTS,
     take=Steps(new_agent, lambda c, n: POST(f"/api/votes/{c.place}/ballots", {"option": "a"}, by=c.item(n))))
case("ballot_bytes", "options of a vote; agents that vote", share=256, slow=True, **BALLOTS,
     take=lambda c, n: POST(f"/api/votes/{c.place}/ballots", {"option": "a"}, by=agent(c, n, 1_024)))
