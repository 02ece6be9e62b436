"""Agents on the unmodified Soorma SDK that make the calls of its architecture document: `soorma_examples.py URL URL URL`.

The agents are spread over the three nodes. Once they have started, the program prints a line. Each line of input is then a
request `[event_type, data]`, which an agent at the last node sends. The program prints the event that responds to it.
"""

import asyncio
import dataclasses
import json
import os
import sys
import uuid

import httpx
from soorma import Planner, Tool, Worker
from soorma.agents.planner import Goal, Plan, Task
from soorma.task_context import DelegationSpec
from soorma_common import EventDefinition, EventTopic

IDENTITY = {"tenant_id": "00000000-0000-0000-0000-000000000000", "user_id": "00000000-0000-0000-0000-000000000007"}
REQUESTS = ["parcel.weigh", "label.print", "van.hire", "van.compare", "notes.write", "notes.read", "move.house"]
URLS = sys.argv[1:]
agents = []


def at(node: int, kind, **options):
    """Creates an agent at a node. The SDK reads the URLs in the constructor."""
    for service in ("REGISTRY", "EVENT_SERVICE", "MEMORY", "MEMORY_SERVICE", "TRACKER"):
        os.environ[f"SOORMA_{service}_URL"] = URLS[node]
    agents.append(kind(**options))
    return agents[-1]


# A tool, and a worker that declares its events

scales = at(0, Tool, name="scales")


@scales.on_invoke("parcel.weigh")
async def weigh(request, context):
    return {"grams": sum(request.data["items"])}


def definition(name: str, topic, field: str) -> EventDefinition:
    schema = {"type": "object", "properties": {field: {"type": "string"}}, "required": [field]}
    return EventDefinition(event_name=name, topic=topic, description=f"Has a {field}", payload_schema=schema)


printer = at(0, Worker, name="printer", events_consumed=[definition("label.print", EventTopic.ACTION_REQUESTS, "street")],
             events_produced=[definition("label.ready", EventTopic.ACTION_RESULTS, "label")])


@printer.on_task("label.print")
async def print_label(task, context):
    await task.complete({"label": task.data["street"].upper()})


# A worker that delegates, in sequence and in parallel

desk = at(0, Worker, name="desk")
garage = at(1, Worker, name="garage")


@desk.on_task("van.hire")
async def hire(task, context):
    task.state["customer"] = task.data["customer"]
    await task.save()
    await task.delegate(event_type="van.find", data={"day": task.data["day"]}, response_event="van.found")


@desk.on_result("van.found")
async def on_found(result, context):
    task = await result.restore_task()
    if not result.success:
        return await task.complete({"status": "sold out"})
    await task.delegate(event_type="van.hold", data={"van": result.data["van"]}, response_event="van.held")


@desk.on_result("van.held")
async def on_held(result, context):
    task = await result.restore_task()
    await task.complete({"status": "hired", "customer": task.state["customer"], "ticket": result.data["ticket"]})


@desk.on_task("van.compare")
async def compare(task, context):
    await task.delegate_parallel([DelegationSpec(event_type=f"price.{size}", data={}, response_event="price.quoted") for size in ("small", "large")])


@desk.on_result("price.quoted")
async def on_quoted(result, context):
    task = await result.restore_task()
    task.update_sub_task_result(result.correlation_id, result.data)
    await task.save()
    if quotes := task.aggregate_parallel_results(task.sub_tasks[result.correlation_id].parallel_group_id):
        await task.complete({"prices": sorted(quote["price"] for quote in quotes.values())})


def respond_to(event_type: str, response):
    @garage.on_event(event_type, topic=EventTopic.ACTION_REQUESTS)
    async def handle(event, context):
        await context.bus.respond(event_type=event.response_event, data=response(event.data), correlation_id=event.correlation_id, **IDENTITY)


respond_to("van.find", lambda data: {"success": data["day"] != "sunday", "van": f"{data['day']}-van"})
respond_to("van.hold", lambda data: {"ticket": f"ticket for {data['van']}"})
respond_to("price.small", lambda _: {"price": 40})
respond_to("price.large", lambda _: {"price": 70})


# Memory, which one agent writes and another reads

@printer.on_task("notes.write")
async def write_notes(task, context):
    user = IDENTITY["user_id"]
    for fact in "Pianos need four porters", "Boxes are free":
        await context.memory.store_knowledge(fact, metadata={"source": "handbook"}, user_id=user)
    await context.memory.store("floor", {"number": 3}, task.data["plan"], **IDENTITY)
    for line in "Hello", "Is there a lift?":
        await context.memory.log_interaction("desk", "user", line, user_id=user)
    await task.complete({})


@garage.on_task("notes.read")
async def read_notes(task, context):
    user = IDENTITY["user_id"]
    knowledge = await context.memory.search_knowledge("porters for pianos", limit=1, user_id=user)
    history = await context.memory.get_recent_history("desk", limit=1, user_id=user)
    await task.complete({"knowledge": [[it["content"], it["metadata"]] for it in knowledge],
                         "working": await context.memory.retrieve("floor", task.data["plan"], **IDENTITY),
                         "history": [[it["role"], it["content"]] for it in history]})


# A planner

planner = at(1, Planner, name="mover")
done = []


@planner.on_goal("move.house")
async def plan_move(goal, context):
    plan = Plan(goal=Goal("move.house", goal.data), tasks=[
        Task("unload", assigned_to="garage", depends_on=["drive"]),
        Task("drive", assigned_to="desk", depends_on=["pack"]),
        Task("pack", assigned_to="printer")])
    # The SDK discards a plan that a handler returns.
    async with httpx.AsyncClient(trust_env=False, timeout=30) as http:
        response = await http.post(f"{URLS[1]}/v1/plans/execute", json=dataclasses.asdict(plan))
    await context.bus.respond(event_type=goal.response_event, data={"response": response.json(), "done": done},
                              correlation_id=goal.correlation_id, **IDENTITY)


def take_step(worker: Worker, name: str):
    @worker.on_task(name)
    async def handle(task, context):
        done.append([worker.name, name])
        await task.complete({"step": name})


for worker, name in (printer, "pack"), (desk, "drive"), (garage, "unload"):
    take_step(worker, name)


# The requester

customer = at(2, Worker, name="customer")


async def print_response(event, context):
    print(json.dumps({"type": event.type, "correlation_id": event.correlation_id, "data": event.data}), flush=True)


for name in REQUESTS:
    customer.on_event(f"{name}.done", topic=EventTopic.ACTION_RESULTS)(print_response)


async def main():
    await asyncio.gather(*(agent.start() for agent in agents))
    print(json.dumps([agent.name for agent in agents]), flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        event_type, data = json.loads(line)
        await customer.context.bus.request(event_type=event_type, data=data, response_event=f"{event_type}.done",
                                           correlation_id=data.get("task_id") or str(uuid.uuid4()), **IDENTITY)
    await asyncio.gather(*(agent.stop() for agent in agents))


asyncio.run(main())
