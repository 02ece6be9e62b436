"""The agent's run in the README's picture. The framework, the worker and the node are real; the model and the tools are scripted."""

import contextlib
import json
import time
from pathlib import Path

from hypha_cluster import Client, remote

from support import environments
from support.cluster import ROOT, poll
from support.folders import Folder
from support.provider import Provider, Request, completion
from support.world import World, call

PROGRAM = '''
import time
from agents import function_tool, set_default_openai_api, set_tracing_disabled
from hypha_cluster import agent
from hypha_cluster.openai_agents import Agent, Runner

set_default_openai_api("chat_completions")
set_tracing_disabled(True)

@function_tool
def lookup(order: str) -> str:
    time.sleep(0.5)
    return "teapot, $49"

@function_tool
def track(order: str) -> str:
    time.sleep(0.9)
    return "damaged in transit"

@function_tool
def refund(order: str, dollars: int) -> str:
    time.sleep(1.1)
    return "paid"

@function_tool(needs_approval=True)
def notify(order: str) -> str:
    time.sleep(0.6)
    return "sent"

billing = Agent(name="billing", instructions="Refund damaged orders.", model="large-model", tools=[refund, notify])
triage = Agent(name="triage", instructions="Find the order.", model="small-model", tools=[lookup, track], handoffs=[billing])

@agent(durable=True, record_prompts=True)
async def support(message: str) -> str:
    return (await Runner.run(triage, message)).final_output
'''
ORDER = {"order": "B42"}
TOOL_CALLS = [{"lookup": ORDER, "track": ORDER}, {"transfer_to_billing": {}}, {"refund": ORDER | {"dollars": 49}}, {"notify": ORDER}, {}]


def model(request: Request) -> dict:
    turn = sum(message["role"] == "assistant" for message in request.body["messages"])
    calls = [{"id": name, "type": "function", "function": {"name": name, "arguments": json.dumps(given)}} for name, given in TOOL_CALLS[turn].items()]
    time.sleep(0.6 + 0.2 * turn)
    response = completion("I am sorry about the teapot. We have refunded $49.", len(json.dumps(request.body)) // 3, 30) | {"model": request.body["model"]}
    if calls:
        response["choices"][0] |= {"finish_reason": "tool_calls", "message": {"role": "assistant", "content": None, "tool_calls": calls}}
    return response


@contextlib.contextmanager
def agent_run(directory: Path):
    """Yields the address of a completed run, whose worker was replaced during an approval."""
    with contextlib.ExitStack() as stack:
        provider, world = Provider(default=model), World(directory, "fast")
        stack.callback(provider.stop)
        stack.callback(world.stop)
        node, *_ = nodes = world.launch("n1 n2 n3")
        client = stack.enter_context(Client([node.url], agent="shop"))

        @contextlib.contextmanager
        def worker(name: str):
            variables = {"PYTHONPATH": str(ROOT / "Clients/python/src"), "OPENAI_BASE_URL": provider.url, "OPENAI_API_KEY": "none"}
            flags = ["--python", environments.require("frameworks"), "--env", ",".join(variables)]
            folder = Folder(directory / name, nodes, *flags, files={"desk.py": PROGRAM}, **variables)
            try:
                poll(lambda: "support takes tasks" in folder.log.read_text(), 180, "the worker has connected")
                yield
            finally:
                folder.stop()

        for name, price in ("small-model", 1), ("large-model", 5):
            call(node, "PUT", f"/api/prices/{name}", {"input": price, "output": 5 * price})
        with worker("first"):
            client.start(remote(agent="support"), "My order B42 arrived broken.", id="ticket-B42", conversation="lee")
            [asking] = poll(lambda: call(node, "GET", "/api/approvals"), 120, "the agent asks")
        with worker("second"):
            call(node, "POST", f"/api/executions/{asking['execution_id']}/steps/call/answer", {"approved": True})
            client.result("ticket-B42", timeout=120)
            yield f"{node.url}/#/executions/ticket-B42"
