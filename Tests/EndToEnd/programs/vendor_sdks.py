"""Scenarios for the makers' published SDKs: `python vendor_sdks.py NAME ARGUMENT…`. test_vendor_sdks.py starts the nodes."""

import asyncio
import base64
import contextlib
import os
import signal
import sys
from uuid import uuid4


async def eventually(condition):
    for _ in range(400):
        if found := await condition():
            return found
        await asyncio.sleep(0.05)
    raise AssertionError("the condition has not become true")


@contextlib.contextmanager
def raises(kind, text=""):
    try:
        yield
    except kind as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"no {kind.__name__}")


async def nats_core(first, second):
    """`nats-core` and `nats-jetstream`, the official client from 2026 on."""
    from nats import jetstream
    from nats.client import connect
    from nats.jetstream.errors import JetStreamNotEnabledError

    ada, bob = await connect(first), await connect(second)
    plans = await bob.subscribe("plans.*")
    await bob.flush()
    await ada.publish("plans.a", b'{ "x": 1 }')
    assert (await plans.next(timeout=10)).data == b'{ "x": 1 }'
    with raises(JetStreamNotEnabledError):
        await jetstream.new(ada).account_info()


async def nats_lame_duck(leaving, staying, pid):
    """`nats-py` clients move off a node that receives SIGTERM, while they publish, subscribe, request and respond."""
    import nats

    sent, received, errors, moved = [], set(), [], []

    async def note(message):
        received.add(message.data)

    async def echo(message):
        await message.respond(message.data)

    async def fail(error):
        errors.append(error)

    class Mover:
        """Connects to the other node before it drains the old connection, as docs/guides/nats.md recommends."""

        async def connect(self, url):
            connection = await nats.connect(url, lame_duck_mode_cb=self.notified, error_cb=fail)
            await connection.subscribe("jobs", cb=note)
            await connection.subscribe("echo", queue="q", cb=echo)
            await connection.flush()
            self.connection = connection

        async def notified(self):
            self.moving = asyncio.create_task(self.move())

        async def move(self):
            old = self.connection
            await self.connect(staying)
            await asyncio.sleep(0.5)
            await old.drain()
            moved.append(self)

    async def reconnect():
        await publisher.flush()
        await publisher.force_reconnect()

    async def notified():
        reconnecting.append(asyncio.create_task(reconnect()))

    mover, other, reconnecting = Mover(), await nats.connect(staying, error_cb=fail), []
    await mover.connect(leaving)
    publisher = await nats.connect(leaving, lame_duck_mode_cb=notified, reconnect_time_wait=0.05)

    async def is_routed():
        with contextlib.suppress(nats.errors.NoRespondersError):
            return await other.request("echo", b"", timeout=10)

    async def exchange():
        for connection in (publisher, mover.connection, other):
            sent.append(payload := b"%d" % len(sent))
            await connection.publish("jobs", payload)
        for connection in (mover.connection, other):
            assert (await connection.request("echo", payload, timeout=10)).data == payload

    await eventually(is_routed)
    await exchange()
    os.kill(int(pid), signal.SIGTERM)
    while not (moved and reconnecting and publisher.is_connected):
        await exchange()
    for _ in range(20):
        await exchange()

    async def all_arrived():
        return received == set(sent)
    await eventually(all_arrived)
    assert publisher.connected_url.geturl() == staying and len(reconnecting) == 1 and not errors, errors


async def a2a_server(port):
    """An agent on `a2a-sdk`, which needs a bearer token. The text of a message selects its behaviour."""
    import uvicorn
    from a2a.helpers import new_data_part, new_raw_part, new_task_from_user_message, new_text_message, new_text_part
    from a2a.server.agent_execution import AgentExecutor
    from a2a.server.request_handlers import DefaultRequestHandler
    from a2a.server.routes import create_agent_card_routes, create_jsonrpc_routes
    from a2a.server.tasks import InMemoryTaskStore, TaskUpdater
    from a2a.types import AgentCapabilities, AgentCard, AgentInterface
    from starlette.applications import Starlette
    from starlette.responses import JSONResponse
    from starlette.routing import Route

    calls, release = [], asyncio.Event()

    class Executor(AgentExecutor):
        async def execute(self, context, queue):
            calls.append(text := context.get_user_input())
            if text == "reply":
                return await queue.enqueue_event(new_text_message("at once"))
            if not context.current_task:
                await queue.enqueue_event(new_task_from_user_message(context.message))
            task = TaskUpdater(queue, context.task_id, context.context_id)
            await task.start_work()
            if text in ("ask", "again"):
                return await task.requires_input(task.new_agent_message([new_text_part(f"Which colour ({text})?")]))
            if text == "reject":
                return await task.reject(task.new_agent_message([new_text_part("not my job")]))
            if text.startswith("long"):
                await release.wait()
            files = [new_data_part({"n": "1"}), new_raw_part(b"\xff", media_type="image/png", filename="a.png")]
            await task.add_artifact(files if text == "files" else [new_text_part(text.upper())], name="answer")
            await task.complete()

        async def cancel(self, context, queue):
            calls.append("cancelled")
            await TaskUpdater(queue, context.task_id, context.context_id).cancel()

    async def control(request):
        if request.method == "POST":
            release.set()
        return JSONResponse(calls)

    card = AgentCard(name="far", description="far", version="1", capabilities=AgentCapabilities(), supported_interfaces=[
        AgentInterface(url=f"http://127.0.0.1:{port}/rpc", protocol_binding="JSONRPC", protocol_version="1.0")])
    handler = DefaultRequestHandler(agent_executor=Executor(), task_store=InMemoryTaskStore(), agent_card=card)
    app = Starlette(routes=[*create_agent_card_routes(card), *create_jsonrpc_routes(handler, "/rpc"), Route("/calls", control, methods=["GET", "POST"])])

    async def guarded(scope, receive, send):
        is_allowed = scope.get("path") != "/rpc" or (b"authorization", b"Bearer secret") in scope["headers"]
        await (app if is_allowed else JSONResponse({}, 401))(scope, receive, send)
    await uvicorn.Server(uvicorn.Config(guarded, port=int(port), log_level="warning")).serve()


async def a2a_client(first, second):
    """`a2a-sdk` as a client of the agent `studio`."""
    import httpx
    from a2a.client import A2ACardResolver, ClientConfig, ClientFactory
    from a2a.types import GetTaskRequest, ListTasksRequest, Message, Part, Role, SendMessageRequest, SubscribeToTaskRequest, TaskState
    from a2a.utils.errors import TaskNotFoundError, UnsupportedOperationError

    async with httpx.AsyncClient(timeout=60) as http:
        async def at(url, streaming):
            card = await A2ACardResolver(http, f"{url}/a2a/studio").get_agent_card()
            return ClientFactory(ClientConfig(streaming=streaming, httpx_client=http)).create(card)

        async def send(client, *parts, **fields):
            message = Message(message_id=str(uuid4()), role=Role.ROLE_USER, parts=parts, **fields)
            return [event async for event in client.send_message(SendMessageRequest(message=message))]

        blocking, streaming = await at(first, False), await at(second, True)
        assert (await send(blocking, Part(text="reply")))[0].message.parts[0].text == "hello"

        task = (await send(blocking, Part(text="ask"), context_id="talk"))[0].task
        assert task.status.state == TaskState.TASK_STATE_INPUT_REQUIRED
        events = streaming.subscribe(SubscribeToTaskRequest(id=task.id))
        assert (await anext(events)).task.id == task.id
        picture = Part(raw=b"\xff\x00", filename="a.png", media_type="image/png")
        done = (await send(blocking, Part(text="this"), picture, task_id=task.id))[0].task
        assert done.artifacts[-1].parts[-1] == picture and done.metadata["conversation"] == "talk"
        assert [message.parts[0].text for message in done.history] == ["ask", "Which picture?", "this"]
        assert [event async for event in events][-1].status_update.status.state == TaskState.TASK_STATE_COMPLETED
        assert len((await blocking.get_task(GetTaskRequest(id=task.id, history_length=1))).history) == 1
        assert [found.id for found in (await blocking.list_tasks(ListTasksRequest(context_id="talk"))).tasks] == [task.id]

        with raises(UnsupportedOperationError):
            await anext(streaming.subscribe(SubscribeToTaskRequest(id=task.id)))
        with raises(TaskNotFoundError):
            await blocking.get_task(GetTaskRequest(id="none"))


async def mcp_client(url):
    """`mcp`, which validates each structured result against the tool's output schema."""
    from mcp import Client

    async with Client(f"{url}/mcp?agent=desk") as client:
        assert all(tool.output_schema for tool in (await client.list_tools()).tools)

        async def call(name, **arguments):
            result = await client.call_tool(name, arguments)
            assert not result.is_error and len(result.model_dump_json()) < 100_000, str(result)[:500]
            return result

        await call("check_inbox")
        for number in range(40):
            await call("send_message", to="desk", text=f"{number} " + "word " * 600)
        received = []
        while messages := (await call("check_inbox")).structured_content["messages"]:
            received += [int(message["text"].split()[0]) for message in messages]
        assert received == list(range(40))

        await call("remember", key="book/1", value="ü" * 50_000)
        excerpt = (await call("recall", query="book/1")).structured_content["entries"][0]
        text, first_cursor = excerpt["text"], excerpt["cursor"]
        while "cursor" in excerpt:
            excerpt = (await call("read_more", cursor=excerpt["cursor"])).structured_content
            text += excerpt["text"]
        assert text == "ü" * 50_000

        _, small, large = (await call("delegate", task="files", to="studio")).content
        assert (small.type, small.data, large.type) == ("image", "/wA=", "resource_link")
        assert (await client.read_resource(large.uri)).contents[0].blob == "AAAA" * 50_000

        await call("remember", key="book/1", value="ö" * 50_000)
        stale = await client.call_tool("read_more", {"cursor": first_cursor})
        assert stale.is_error and "has changed" in stale.content[0].text

        await call("take_task", wait_s=0)
        await call("delegate", task="mine", to="desk", wait_s=0, conversation_id="talk")
        taken = (await call("take_task")).structured_content
        assert taken["details"] == {"conversation_id": "talk"}
        assert (await client.call_tool("delegate", {"task_id": taken["task_id"], "task": "other work"})).is_error
        await call("finish_task", task_id=taken["task_id"], result="done")
        await call("emit_signal", scope="a", pattern="b", value=1)
        await call("overview")


async def large_files(url):
    """`a2a-sdk` and `mcp` as clients of scripts that return a PNG of a given size, a copy of a file, and a long text."""
    import httpx
    from a2a.client import A2ACardResolver, ClientConfig, ClientFactory
    from a2a.types import Message, Part, Role, SendMessageRequest
    from mcp import Client

    def png(size):
        return b"\x89PNG\r\n" + bytes(size)

    async with httpx.AsyncClient(timeout=60) as http:
        async def send(agent, part, streaming=False):
            card = await A2ACardResolver(http, f"{url}/a2a/{agent}").get_agent_card()
            client = ClientFactory(ClientConfig(streaming=streaming, httpx_client=http)).create(card)
            message = Message(message_id=str(uuid4()), role=Role.ROLE_USER, parts=[part])
            events = [event async for event in client.send_message(SendMessageRequest(message=message))]
            [result] = [part for event in events for artifact in (*event.task.artifacts, event.artifact_update.artifact) for part in artifact.parts]
            return result

        picture = Part(raw=png(3_000_000), media_type="image/png")
        assert await send("copier", picture) == picture
        assert await send("copier", picture, streaming=True) == picture
        assert (await http.get((await send("painter", Part(text="6000000"))).url)).content == png(6_000_000)
        assert (await send("novelist", Part(text="write"))).text == "x" * 2_000_000

    async with Client(f"{url}/mcp?agent=desk") as client:
        _, image = (await client.call_tool("delegate", {"task": "2000000", "to": "painter"})).content
        assert image.type == "image" and base64.b64decode(image.data) == png(2_000_000)
        _, link = (await client.call_tool("delegate", {"task": "4000000", "to": "painter"})).content
        assert base64.b64decode((await client.read_resource(link.uri)).contents[0].blob) == png(4_000_000)
        first = (await client.call_tool("delegate", {"task": "write", "to": "novelist"})).structured_content["result"]
        second = (await client.call_tool("read_more", {"cursor": first["cursor"]})).structured_content
        assert first["text"] + second["text"] == "x" * 60_000


async def changing_mcp_server(transport: str, port: str):
    """A server on `mcp` whose tool `upgrade` adds, changes and removes tools. `hold` runs until `release` is called."""
    from mcp.server.fastmcp import Context, FastMCP

    server, holding, released = FastMCP("shop", port=int(port)), asyncio.Event(), asyncio.Event()

    @server.tool()
    def refund(order_number: str) -> str:
        """Pays an order back."""
        return order_number

    @server.tool()
    async def hold() -> str:
        holding.set()
        await released.wait()
        return "held"

    async def release() -> str:
        released.set()
        return "released"

    def refund_part(amount_cents: str) -> str:
        """Pays a part back."""
        return amount_cents

    @server.tool()
    async def upgrade(context: Context) -> str:
        await holding.wait()
        for name in ("hold", "refund"):
            server.remove_tool(name)
        server.add_tool(release)
        server.add_tool(refund_part, "refund")
        await context.session.send_tool_list_changed()
        return "upgraded"

    await {"stdio": server.run_stdio_async, "http": server.run_streamable_http_async, "sse": server.run_sse_async}[transport]()


async def mcp_server():
    """A server on `mcp` whose tool pings its client, and returns every type of content."""
    from mcp.server.fastmcp import Context, FastMCP
    from mcp.types import AudioContent, BlobResourceContents, EmbeddedResource, ImageContent, ResourceLink, TextContent

    server = FastMCP("media")

    @server.tool(structured_output=False)
    async def show(context: Context):
        await context.session.send_ping()
        return [TextContent(type="text", text="look"), ImageContent(type="image", data="/wA=", mimeType="image/png"),
                AudioContent(type="audio", data="AAE=", mimeType="audio/wav"), ResourceLink(type="resource_link", uri="file:///a", name="a"),
                EmbeddedResource(type="resource", resource=BlobResourceContents(uri="file:///b", blob="AAI="))]

    @server.tool()
    def search(query: str = "") -> str:
        return f"found {query}"

    await server.run_stdio_async()


async def cloudevents(first, second, port):
    """The CloudEvents SDK as a sender, as a reader, and as the receiver of `hypha forward` on `port`."""
    import threading
    from http.server import BaseHTTPRequestHandler, HTTPServer

    import httpx
    from cloudevents.core.bindings.http import HTTPMessage, from_http_event, to_binary_event, to_structured_event
    from cloudevents.core.v1.event import CloudEvent

    received, attempts = [], []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self):
            event = from_http_event(HTTPMessage(dict(self.headers), self.rfile.read(int(self.headers["Content-Length"]))))
            attempts.append(event)
            if len(attempts) > 1:
                received.append(event)
            self.send_response(204 if len(attempts) > 1 else 503)
            self.end_headers()
    threading.Thread(target=HTTPServer(("127.0.0.1", int(port)), Receiver).serve_forever, daemon=True).start()

    def fields(event):
        return event.get_attributes(), event.get_data()

    sent = {}
    for encode in (to_binary_event, to_structured_event):
        for media_type, data in (("application/json", {"total": 1.5}), ("text/plain", "grüße"), ("image/png", b"\xff\x00")):
            event = CloudEvent({"type": "order.placed", "source": "https://shop.example/a", "subject": "50% \"off\" €", "region": "eu",
                                "datacontenttype": media_type}, data)
            sent[event.get_id()], message = fields(event), encode(event)
            for _ in range(2):
                reply = httpx.post(f"{first}/compat/cloudevents", headers=message.headers, content=message.body)
                assert reply.status_code == 204, reply.text
            for accept in ("*/*", "application/cloudevents+json"):
                found = httpx.get(reply.headers["Location"].replace(first, second), headers={"Accept": accept, "Hypha-Clock": reply.headers["Hypha-Clock"]})
                assert fields(from_http_event(HTTPMessage(dict(found.headers), found.content))) == fields(event), (found.headers, found.content)
    assert {event["id"] for event in httpx.get(f"{second}/compat/cloudevents/topics/order.placed").json()} == sent.keys()

    async def all_arrived():
        return len(received) >= len(sent)
    await eventually(all_arrived)
    assert {event.get_id(): fields(event) for event in received} == sent


if __name__ == "__main__":
    asyncio.run(asyncio.wait_for(globals()[sys.argv[1]](*sys.argv[2:]), 120))
