"""Unmodified MCP, A2A and NATS clients: `python third_party_clients.py ROLE URL URL URL`, with one URL per node.

The clients call the agent `painter`. It returns its input in upper case, asks for a colour if the task contains "ask",
and is slow if the task contains "slow". To test failover, a client prints `lose`, waits until the test has killed its
first node, and continues at another node.
"""

import asyncio
import json
import os
import sys
from uuid import uuid4

TOOLS = {
    "overview", "delegate", "take_task", "finish_task", "send_message", "check_inbox", "remember", "recall", "emit_signal", "read_more",
    "signal_choose", "signal_report", "signal_rank", "signal_list", "signal_propose", "signal_reward", "signal_penalize",
    "agent_register", "agent_find", "agent_show", "chat_join", "chat_say", "chat_members", "chat_leave", "chat_read", "chat_mark_read",
    "chat_take_turn", "chat_pass_turn", "chat_end_turn", "chat_set_rules",
}


async def request_node_failure():
    print("lose", flush=True)
    await asyncio.to_thread(sys.stdin.readline)


def check(condition, seen):
    if not condition:
        raise SystemExit(f"not as expected: {seen}")


# MCP

async def work_with_tools(first, second, answers_questions: bool):
    """The scenario for all MCP clients. `first` and `second` each yield a function that calls a tool at one node."""
    async with first() as call:
        check("kept" in (result := (await call("remember", key="sky", value="blue")).lower()) or "sky" in result, result)
        if answers_questions:
            result = await call("delegate", task="ask for it", to="painter")
            check("ASK FOR IT GREEN" in result, result)
        result = await call("delegate", task="slow", to="painter", wait_s=1)
        check("task_id" in result, result)
        task = result.split('task_id "')[1].split('"')[0]
        await request_node_failure()
    async with second() as call:
        check("blue" in (result := await call("recall", query="sky")), result)
        result = await call("delegate", task="slow", task_id=task)
        check("SLOW" in result, result)
        result = await call("delegate", task="nobody can", skill="fly", wait_s=0)
        check("task_id" in result, result)
        check("painter" in (result := await call("overview")), result)


async def mcp_newer(urls):
    """`mcp` 2.3.0, protocol 2026-07-28."""
    from contextlib import asynccontextmanager

    from mcp import Client
    from mcp.types import ElicitResult

    async def answer(context, params):
        check("colour" in params.message, params)
        return ElicitResult(action="accept", content={"answer": "green"})

    @asynccontextmanager
    async def at(url):
        async with Client(f"{url}/mcp?agent=ada", elicitation_callback=answer) as client:
            check({tool.name for tool in (await client.list_tools()).tools} == TOOLS, "other tools")
            check((await client.read_resource("cluster://members")).contents, "nothing in cluster://members")

            async def call(name, **arguments):
                result = await client.call_tool(name, arguments)
                check(not result.is_error, result)
                return result.content[0].text
            yield call
    await work_with_tools(lambda: at(urls[0]), lambda: at(urls[1]), answers_questions=True)


async def mcp_older(urls):
    """`mcp` 1.30.0, protocol 2025-11-25."""
    from contextlib import asynccontextmanager

    from mcp import ClientSession, types
    from mcp.client.streamable_http import streamablehttp_client

    async def answer(context, params):
        check("colour" in params.message, params)
        return types.ElicitResult(action="accept", content={"answer": "green"})

    @asynccontextmanager
    async def at(url):
        async with streamablehttp_client(f"{url}/mcp?agent=ada") as (read, write, _):
            async with ClientSession(read, write, elicitation_callback=answer) as session:
                await session.initialize()
                check({tool.name for tool in (await session.list_tools()).tools} == TOOLS, "other tools")

                async def call(name, **arguments):
                    result = await session.call_tool(name, arguments)
                    check(not result.isError, result)
                    return result.content[0].text
                yield call
    await work_with_tools(lambda: at(urls[0]), lambda: at(urls[1]), answers_questions=False)


async def mcp_stdio(urls, program):
    """The same over the standard input of `hypha mcp`, which skips dead nodes."""
    from mcp import Client, StdioServerParameters

    server = StdioServerParameters(command=program, args=["mcp", "--agent", "ada", "--node", ",".join(urls)])
    async with Client(server) as client:
        async def call(name, **arguments):
            result = await client.call_tool(name, arguments)
            check(not result.is_error, result)
            return result.content[0].text
        await call("remember", key="sea", value="deep")
        await request_node_failure()
        check("deep" in (result := await call("recall", query="sea")), result)
        result = await call("delegate", task="swim", to="painter")
        check("SWIM" in result, result)


async def langgraph(urls):
    """LangGraph 1.3.4: a graph calls the tools that langchain-mcp-adapters brings."""
    from langchain_core.messages import AIMessage
    from langchain_mcp_adapters.client import MultiServerMCPClient
    from langgraph.graph import END, START, MessagesState, StateGraph
    from langgraph.prebuilt import ToolNode

    async def delegate(url, **arguments):
        servers = {"hypha": {"transport": "streamable_http", "url": f"{url}/mcp?agent=graph"}}
        tools = await MultiServerMCPClient(servers).get_tools()
        graph = StateGraph(MessagesState)
        graph.add_node("tools", ToolNode(tools))
        graph.add_edge(START, "tools")
        graph.add_edge("tools", END)
        call = {"name": "delegate", "args": arguments, "id": "1"}
        state = await graph.compile().ainvoke({"messages": [AIMessage("", tool_calls=[call])]})
        return str(state["messages"][-1].content)

    if len(urls) == 1:
        # One step of a longer scenario in test_adapters.py.
        print(await delegate(urls[0], **json.loads(await asyncio.to_thread(sys.stdin.readline))), flush=True)
        return
    await delegate_twice(urls, delegate)


async def agent_framework(urls):
    """Microsoft's agent-framework 1.26."""
    from agent_framework import MCPStreamableHTTPTool

    async def delegate(url, **arguments):
        async with MCPStreamableHTTPTool("hypha", f"{url}/mcp?agent=graph") as tools:
            return "".join(part.text for part in await tools.call_tool("delegate", **arguments))
    await delegate_twice(urls, delegate)


async def autogen(urls):
    """AutoGen 0.7.5."""
    from autogen_core import CancellationToken
    from autogen_ext.tools.mcp import StreamableHttpServerParams, mcp_server_tools

    async def delegate(url, **arguments):
        tools = await mcp_server_tools(StreamableHttpServerParams(url=f"{url}/mcp?agent=graph"))
        tool = next(tool for tool in tools if tool.name == "delegate")
        return str(await tool.run_json(arguments, CancellationToken()))
    await delegate_twice(urls, delegate)


async def crewai(urls):
    """CrewAI 1.15.44: the tools that an agent of a crew is given."""
    from crewai import LLM, Agent
    from crewai.mcp import MCPServerHTTP

    async def delegate(url, **arguments):
        def run():
            server = MCPServerHTTP(url=f"{url}/mcp?agent=graph")
            agent = Agent(role="a", goal="b", backstory="c", mcps=[server], llm=LLM(model="gpt-4o", api_key="none"))
            tool = next(tool for tool in agent.get_mcp_tools([server]) if tool.name.endswith("delegate"))
            return str(tool.run(**arguments))
        return await asyncio.to_thread(run)
    await delegate_twice(urls, delegate)


async def delegate_twice(urls, delegate):
    check("HANG IT" in (result := await delegate(urls[0], task="hang it", to="painter")), result)
    await request_node_failure()
    check("HANG ON" in (result := await delegate(urls[1], task="hang on", to="painter")), result)


# A2A

async def a2a_newer(urls):
    """`a2a-sdk` 1.4.1, protocol 1.0."""
    import httpx
    from a2a.client import A2ACardResolver, ClientConfig, ClientFactory
    from a2a.types import GetTaskRequest, Message, Part, Role, SendMessageRequest, TaskState

    async with httpx.AsyncClient(timeout=60) as http:
        async def at(url, streaming):
            card = await A2ACardResolver(http, f"{url}/a2a/painter").get_agent_card()
            check([skill.id for skill in card.skills] == ["paint"], card)
            return ClientFactory(ClientConfig(streaming=streaming, httpx_client=http)).create(card)

        async def send_text(client, text, **more):
            message = Message(message_id=str(uuid4()), role=Role.ROLE_USER, parts=[Part(text=text)], **more)
            return [answer async for answer in client.send_message(SendMessageRequest(message=message))]

        first = await at(urls[0], streaming=True)
        seen = await send_text(first, "ask for it")
        task = next(answer.task.id for answer in seen if answer.HasField("task"))
        states = [answer.status_update.status.state for answer in seen if answer.HasField("status_update")]
        check(states[-1:] == [TaskState.TASK_STATE_INPUT_REQUIRED], seen)
        await request_node_failure()
        second = await at(urls[1], streaming=False)
        await send_text(second, "green", task_id=task)
        for _ in range(100):
            done = await second.get_task(GetTaskRequest(id=task))
            if done.status.state == TaskState.TASK_STATE_COMPLETED:
                break
            await asyncio.sleep(0.1)
        check("ASK FOR IT GREEN" in str(done.artifacts), done)


async def a2a_older(urls):
    """`a2a-sdk` 0.3.26, protocol 0.3."""
    import httpx
    from a2a.client import A2ACardResolver, ClientConfig, ClientFactory
    from a2a.types import Message, Part, Role, TaskQueryParams, TextPart

    async with httpx.AsyncClient(timeout=60) as http:
        async def at(url, streaming):
            card = await A2ACardResolver(http, f"{url}/a2a/painter").get_agent_card()
            return ClientFactory(ClientConfig(streaming=streaming, httpx_client=http)).create(card)

        async def send_text(client, text, **more):
            message = Message(message_id=str(uuid4()), role=Role.user, parts=[Part(root=TextPart(text=text))], **more)
            return [task async for task, _ in client.send_message(message)]

        seen = await send_text(await at(urls[0], streaming=True), "ask for it")
        check(seen[-1].status.state == "input-required", seen[-1])
        await request_node_failure()
        second = await at(urls[1], streaming=False)
        await send_text(second, "green", task_id=seen[-1].id)
        for _ in range(100):
            done = await second.get_task(TaskQueryParams(id=seen[-1].id))
            if done.status.state == "completed":
                break
            await asyncio.sleep(0.1)
        check("ASK FOR IT GREEN" in str(done.artifacts), done)


async def a2a_ask(urls):
    """Sends a task to `painter` and prints the result. Another client answers the agent's question."""
    import httpx
    from a2a.client import A2ACardResolver, ClientConfig, ClientFactory
    from a2a.types import GetTaskRequest, Message, Part, Role, SendMessageRequest, TaskState

    async with httpx.AsyncClient(timeout=60) as http:
        card = await A2ACardResolver(http, f"{urls[0]}/a2a/painter").get_agent_card()
        client = ClientFactory(ClientConfig(streaming=False, httpx_client=http)).create(card)
        message = Message(message_id=str(uuid4()), role=Role.ROLE_USER, parts=[Part(text=urls[1])])
        seen = [answer.task async for answer in client.send_message(SendMessageRequest(message=message))]
        while (task := await client.get_task(GetTaskRequest(id=seen[0].id))).status.state != TaskState.TASK_STATE_COMPLETED:
            await asyncio.sleep(0.05)
        print(task.artifacts[-1].parts[0].text, flush=True)


# NATS

async def until(condition, what):
    for _ in range(500):
        if condition():
            return
        await asyncio.sleep(0.02)
    raise SystemExit(f"not within 10 s: {what()}")


async def nats(urls):
    """`nats-py` 2.17.0: publications, requests, a queue, and no JetStream. Its clients find other nodes by themselves."""
    import nats as client
    from nats.js.errors import NoStreamResponseError, ServiceUnavailableError

    ada, bob = await client.connect(urls[0], name="ada", reconnect_time_wait=0.1), await client.connect(urls[1], name="bob")
    check(len(ada.servers) == 3, ada.servers)
    received = []

    async def on_message(message):
        received.append((message.subject, message.data))
    for subject in ("jobs.>", "jobs.one"):
        await ada.subscribe(subject, cb=on_message)

    async def double(message):
        await message.respond(str(int(message.data) * 2).encode())
    for server in (ada, bob):
        await server.subscribe("double", "workers", cb=double)
        await server.flush()
    await asyncio.sleep(0.2)
    await bob.publish("jobs.one", b"1")
    await until(lambda: len(received) == 2, lambda: received)
    check([(await bob.request("double", str(n).encode())).data for n in range(5)] == [b"0", b"2", b"4", b"6", b"8"], "")
    try:
        await bob.request("nobody", b"")
        raise SystemExit("somebody has answered")
    except client.errors.NoRespondersError:
        pass

    # nats-server raises the same errors when it runs without JetStream.
    js = ada.jetstream()
    for call, expected in [
        (js.account_info, ServiceUnavailableError),
        (lambda: js.create_key_value(bucket="locks"), ServiceUnavailableError),
        (lambda: js.key_value("locks"), ServiceUnavailableError),
        (lambda: js.add_stream(name="orders", subjects=["orders.>"]), ServiceUnavailableError),
        (lambda: js.publish("$KV.locks.door", b"ada"), NoStreamResponseError),
        (lambda: js.publish("orders.new", b"1"), NoStreamResponseError),
    ]:
        try:
            await call()
            raise SystemExit(f"no {expected.__name__}")
        except expected:
            pass
    answer = json.loads((await ada.request("$HYPHA.api", b'{"path":"/api/events/topic/orders.new"}')).data)
    check(answer == {"status": 200, "body": []}, answer)

    await request_node_failure()
    await until(lambda: ada.is_connected and str(ada.connected_url.netloc) not in urls[0], lambda: ada.connected_url)
    received.clear()
    await until(lambda: ada.is_connected, lambda: "ada is not connected")
    await ada.flush()
    await asyncio.sleep(0.2)
    await bob.publish("jobs.two", b"2")
    await until(lambda: received == [("jobs.two", b"2")], lambda: received)
    answer = json.loads((await ada.request("$HYPHA.api", b'{"path":"/api/events/topic/jobs.one"}')).data)
    check([event["data"] for event in answer["body"]] == [1], answer)
    await ada.close()
    await bob.close()


async def synadia(urls):
    """Synadia's agent SDKs: an agent of theirs and `painter` are found and asked in the same way, at any node."""
    import nats as client
    from synadia_ai.agent_service import AgentService
    from synadia_ai.agents import Agents

    ada, bob = await client.connect(urls[0], name="ada", reconnect_time_wait=0.1), await client.connect(urls[1], name="bob")
    service = AgentService(agent="claude-code", owner="me", session_name="docs", nc=bob, description="writes docs", heartbeat_interval_s=1)

    async def write(prompt, stream):
        await stream.send("written: ")
        colour = (await stream.ask("Which colour?", timeout=20)).prompt if "ask" in prompt.prompt else ""
        await stream.send(f"{prompt.prompt} {colour}".strip())
    service.on_prompt(write)
    await service.start()

    async def ask_all(text):
        result = {}
        for agent in await Agents(nc=ada).discover():
            parts = result.setdefault(agent.info.metadata["session"], [])
            async for message in agent.prompt(text):
                if hasattr(message, "reply"):
                    await message.reply("green")
                elif hasattr(message, "text"):
                    parts.append(message.text)
        return {name: "".join(parts) for name, parts in result.items()}
    await asyncio.sleep(0.5)
    wanted = {"docs": "written: ask for it green", "painter": "on it. ASK FOR IT GREEN"}
    check((result := await ask_all("ask for it")) == wanted, result)
    await request_node_failure()
    await until(lambda: ada.is_connected and str(ada.connected_url.netloc) not in urls[0], lambda: ada.connected_url)
    check((result := await ask_all("hello")) == {"docs": "written: hello", "painter": "on it. HELLO"}, result)
    # The agent stays, so that others can give it tasks.
    await request_node_failure()
    await service.stop()


async def answer(urls):
    """A client of NATS that answers the questions of all agents."""
    import nats as client

    connection = await client.connect(urls[0], name="ann")
    async for message in (await connection.subscribe("hypha.tasks.*.output")).messages:
        if message.headers["ce-type"] == "question":
            task = json.loads(message.data)["task_id"]
            call = {"method": "POST", "path": f"/api/tasks/{task}/input", "body": {"text": "green"}}
            await connection.request("$HYPHA.api", json.dumps(call).encode())


# Soorma

async def soorma(urls):
    """A worker of Soorma's SDK, which asks an agent over A2A: URL PYTHON."""
    for service in ("REGISTRY", "EVENT_SERVICE", "MEMORY", "MEMORY_SERVICE", "TRACKER"):
        os.environ[f"SOORMA_{service}_URL"] = urls[0]
    from soorma import Worker

    worker = Worker(name="writer", description="writes", capabilities=["writing"])

    @worker.on_task("write.requested")
    async def write(task, context):
        asked = await asyncio.create_subprocess_exec(
            urls[1], "-P", __file__, "ask", urls[0], f"ask about {task.data['text']}", stdout=asyncio.subprocess.PIPE)
        result, _ = await asked.communicate()
        await task.complete({"text": result.decode().splitlines()[0]})
    await worker.start()
    print("ready", flush=True)
    await asyncio.sleep(80)


if __name__ == "__main__":
    role, *urls = sys.argv[1:]
    asyncio.run(asyncio.wait_for({
        "mcp": mcp_newer, "mcp-1": mcp_older, "stdio": lambda urls: mcp_stdio(urls[1:], urls[0]), "langgraph": langgraph,
        "a2a": a2a_newer, "a2a-0.3": a2a_older, "ask": a2a_ask, "nats": nats, "synadia": synadia, "answer": answer,
        "soorma": soorma, "agent-framework": agent_framework, "autogen": autogen, "crewai": crewai,
    }[role](urls), 90))
    print("done", flush=True)
