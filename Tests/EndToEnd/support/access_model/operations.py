"""The operations that callers attempt. Each round performs all of them, in a random order.

HTTP routes and MCP tools are generated from the node's own descriptions, so new ones are covered automatically. The
handwritten operations add the other protocols, and the sequences that single random requests rarely produce.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from urllib.parse import urlencode

from .client import Client, describe
from .connections import CLOSE_FRAME, NATS, WebSocket
from .inputs import PROBE, Inputs, Request, is_model_route
from .markers import SOORMA_TOPICS
from .operator import FIRST_TOKEN, OTHER_TENANT

INVALID = (400, 415, 422)
MCP_VERSION = "2026-07-28"
# The resource that a POST creates, by the last segment of its path.
CREATED = {"events": "events", "nodes": "nodes", "tasks": "tasks", "executions": "executions", "execute": "executions",
           "fork": "executions"}
EVENT_ID = re.compile(rb'"id":"([0-9a-f-]{36})"')


@dataclass(frozen=True)
class Operation:
    """`perform` returns False if the node rejected all of its requests as malformed."""

    protocol: str
    name: str
    perform: Callable[[Client, Inputs], object]


HANDWRITTEN: list[Operation] = []


def operation(protocol: str, *variants):
    """Registers a function as an operation, or as one operation for each value of its last parameter."""
    def register(function):
        name = function.__name__.replace("_", " ")
        if not variants:
            HANDWRITTEN.append(Operation(protocol, name, function))
        for variant in variants:
            HANDWRITTEN.append(Operation(protocol, f"{name} {variant}", partial(call_variant, function, variant)))
        return function

    return register


def call_variant(function, variant, client: Client, draw: Inputs):
    return function(client, draw, variant)


def all_operations(openapi: dict, mcp_tools: list[dict]) -> list[Operation]:
    routes = [Operation(protocol_of(route, methods[method.lower()]), f"{method} {route}", partial(call_route, method, route))
              for route, methods in openapi["paths"].items() for method in map(str.upper, methods)]
    tools = [Operation("MCP", f"tool {tool['name']}", partial(call_tool, tool)) for tool in mcp_tools]
    return routes + tools + HANDWRITTEN


# HTTP


def protocol_of(route: str, described: dict) -> str:
    if is_model_route(described):
        return "models"
    if route.startswith("/v1"):
        return "Soorma"
    if route.startswith(("/api/workflows", "/api/executions", "/api/schedules")):
        return "workflows"
    return "batch" if route == "/api/batch" else "HTTP"


def call_route(method: str, route: str, client: Client, draw: Inputs) -> bool:
    """Calls a route until the node accepts the request as well-formed, with fewer optional fields each time."""
    try:
        for draw.optional in (0.35, 0.35, 0.25, 0.25, 0.15, 0.15, 0.05, 0):
            request = draw.request(method, route)
            if route.endswith("/ws"):
                return bool(client.websocket(agent=request.query.get("agent"), path=route))
            response = client.http(request)
            if response.status not in INVALID:
                remember_id(request, response, draw)
                return True
        return False
    finally:
        draw.optional = 0.3


def remember_id(request: Request, response, draw: Inputs) -> str | None:
    """Lets later operations address the object that a request created."""
    resource = CREATED.get(request.path.split("/")[-1])
    if request.method != "POST" or response.status > 299 or not resource:
        return None
    if not (found := re.search(rb'"(?:id|executionId)":"([^"]+)"', response.body)):
        return None
    draw.ids[resource].append(found[1].decode())
    return found[1].decode()


@operation("HTTP", "single", "array", "lines")
def post_events(client: Client, draw: Inputs, form: str):
    """Repeats the same head, for which the node caches the route and the caller."""
    for _ in range(3):
        events = [draw.event(), draw.reward()]
        lines = "".join(json.dumps(event) + "\n" for event in events).encode()
        bodies = {"single": draw.pick(*events), "array": events, "lines": lines}
        client.http(Request("POST", "/api/events", bodies[form]))


@operation("HTTP")
def request_with_the_correlation_id_of_a_secret(client: Client, draw: Inputs):
    """A repeated request also finds replies that are already stored."""
    event = draw.event(id=draw.value({"format": "uuid"}), response_topic=draw.topic())
    for _ in range(2):
        client.http(Request("POST", "/api/request", event, {"timeout_ms": 10}))


@operation("HTTP", "/api/tasks/{}/events", "/api/traces/{}", "/api/events/trace/{}", "/api/bus/conversation/{}",
           "/api/context/{}/history", "/api/events/topic/{}", "/api/chats/{}/messages", "/api/votes/{}")
def read_every_name_at(client: Client, draw: Inputs, route: str):
    for name in (*draw.names.shared, *(draw.names.special_namespaces if "context" in route else ())):
        client.http(Request("GET", route.format(name)))


@operation("HTTP")
def read_every_event_by_id(client: Client, draw: Inputs):
    for event in draw.ids["events"][:12]:
        client.http(Request("GET", f"/api/events/{event}"))


@operation("HTTP")
def select_another_tenant(client: Client, draw: Inputs):
    client.http(Request("GET", f"/api/context/{draw.name()}", headers=OTHER_TENANT))
    client.http(Request("POST", "/api/events", draw.event(topic=draw.name()), headers=OTHER_TENANT))


@operation("HTTP")
def chat_with_a_processor(client: Client, draw: Inputs):
    """The node publishes each message of such a chat on the processor's topic."""
    chat = f"{draw.name()}.own"
    processor = {"topic": draw.topic(), "timeout_ms": 10, "otherwise": "store"}
    client.http(Request("POST", "/api/chats", {"id": chat, "chat_type": "group", "processor": processor}))
    client.http(Request("POST", f"/api/chats/{chat}/messages", {"content": draw.text()}))


@operation("HTTP", "complete", "fail")
def claim_and_report(client: Client, draw: Inputs, verb: str):
    task, field = draw.task(), "result" if verb == "complete" else "reason"
    client.http(Request("POST", f"/api/tasks/{task}/claim", {}))
    client.http(Request("POST", f"/api/tasks/{task}/{verb}", {"token": FIRST_TOKEN, field: draw.text()}))


@operation("batch", "PUT", "PATCH")
def batch_with_context(client: Client, draw: Inputs, method: str):
    entry = {"namespace": draw.namespace(), "key": draw.name(), "value": {"text": draw.text()}}
    for writes in ([{"method": method, "context": entry}], [{"event": draw.event()}, {"event": draw.reward()}],
                   [{"method": "PATCH", "node": {"id": draw.ids["nodes"][0], "data": {"more": draw.text()}}}]):
        client.http(Request("POST", "/api/batch", {"writes": writes}))


# Models


@operation("models", "Authorization", "X-API-Key")
def call_every_model_with_a_key_in(client: Client, draw: Inputs, header: str):
    """The key may also name an agent."""
    for model in draw.names.shared:
        for agent in (None, draw.agent()):
            key = "+".join(filter(None, [client.token, agent and f"hypha:{agent}"])) or "sk-placeholder"
            headers = {header: f"Bearer {key}" if header == "Authorization" else key}
            client.http(Request("POST", "/v1/chat/completions", draw.prompt(model), headers=headers), authorized=False)


# Server-sent events


@operation("SSE", "topic", "scope")
def stream_by(client: Client, draw: Inputs, field: str):
    for pattern in (">", draw.pattern()):
        cursor = {"cursor": "earliest"} if draw.chance(0.3) else {}
        client.http(Request("GET", "/api/stream", query={field: pattern} | cursor))


@operation("SSE")
def stream_with_a_ticket(client: Client, draw: Inputs):
    response = client.http(Request("POST", "/api/access/tickets", query={"path": "/api/stream"}))
    ticket = json.loads(response.body).get("ticket", "none")
    client.http(Request("GET", "/api/stream", query={"topic": ">", "ticket": ticket}), authorized=False)


@operation("SSE")
def stream_of_a_group(client: Client, draw: Inputs):
    name = draw.name()
    client.http(Request("GET", "/api/stream", query={"group": name, "topic": name, "ack": "auto"}))


@operation("SSE")
def stream_of_an_agent(client: Client, draw: Inputs):
    client.http(Request("GET", "/api/stream", query={"agent": draw.agent(), "topic": "Messages"}))


@operation("Soorma", *SOORMA_TOPICS)
def publish_and_stream(client: Client, draw: Inputs, topic: str):
    agent, headers = draw.actor(), {"X-Tenant-ID": draw.names.tenant}
    query = {"topics": topic, "agent_id": agent, "agent_name": agent}
    client.http(Request("GET", "/v1/events/stream", query=query, headers=headers))
    event = {"source": draw.actor(), "type": PROBE, "topic": topic, "data": {"text": draw.text()}}
    client.http(Request("POST", "/v1/events/publish", {"event": event}, headers=headers))


# Workflows


@operation("workflows", "wait", "event", "agent", "workflow", "approve")
def execute_a_step(client: Client, draw: Inputs, kind: str):
    body = {"steps": [draw.step(kind)], "input": draw.text()} | ({"name": draw.workflow()} if draw.chance(0.5) else {})
    request = Request("POST", "/api/executions", body, {"wait_ms": 20})
    if execution := remember_id(request, client.http(request), draw):
        client.http(Request("GET", f"/api/executions/{execution}"))
        client.http(Request("GET", f"/api/traces/{execution}"))


@operation("workflows", "wait", "event", "agent", "workflow", "approve")
def define_and_execute_a_step(client: Client, draw: Inputs, kind: str):
    path = f"/api/workflows/{draw.names.own_workflow}"
    client.http(Request("PUT", path, {"steps": [draw.step(kind)]}))
    request = Request("POST", f"{path}/execute", {"input": draw.text()}, {"wait_ms": 20})
    if execution := remember_id(request, client.http(request), draw):
        client.http(Request("GET", f"/api/executions/{execution}"))


@operation("workflows")
def pause_the_operators_execution(client: Client, draw: Inputs):
    client.http(Request("POST", f"/api/executions/{draw.pick(*draw.names.workflows)}/pause"))


@operation("workflows")
def name_a_workflow_after_an_agent(client: Client, draw: Inputs):
    """The events of a workflow must not appear to come from the agent of the same name."""
    body = {"name": draw.names.ada, "steps": [draw.step("event")]}
    client.http(Request("POST", "/api/executions", body, {"wait_ms": 0}))


@operation("workflows")
def schedule_a_workflow(client: Client, draw: Inputs):
    workflow = draw.names.own_workflow
    client.http(Request("PUT", f"/api/workflows/{workflow}", {"steps": [draw.step()]}))
    schedule = {"workflow": workflow, "every_ms": 1_000, "input": draw.text()}
    client.http(Request("PUT", f"/api/schedules/{workflow}", schedule))


@operation("workflows", "heartbeat", "checkpoint", "log", "output", "ask", "suspend", "complete")
def take_a_step_and_send(client: Client, draw: Inputs, verb: str):
    response = client.http(Request("POST", "/api/tasks/claim", {"agent_id": draw.actor(), "wait_ms": 0}))
    for task in json.loads(response.body) if response.status == 200 else ():
        body = {field: value for field, value in WS_COMMANDS[verb](draw).items() if field != "task"}
        client.http(Request("POST", f"/api/tasks/{task['id']}/{verb}", body | {"token": task["token"]}))


@operation("workflows", "agent", "event", "wait", "workflow")
def take_a_step_and_call(client: Client, draw: Inputs, kind: str):
    response = client.http(Request("POST", "/api/tasks/claim", {"agent_id": draw.actor(), "wait_ms": 0}))
    for task in json.loads(response.body) if response.status == 200 else ():
        call = {"name": "c", "kind": "call", "status": "open", "steps": [draw.step(kind)], "input": draw.text()}
        path, claim = f"/api/tasks/{task['id']}/journal", {"token": task["token"]}
        begun = client.http(Request("POST", path, claim | {"after": task.get("journal"), "entries": [call]}))
        if begun.status == 200:
            client.http(Request("POST", path, claim | {"after": json.loads(begun.body)["head"], "collect": True, "wait_ms": 20}))
        client.http(Request("GET", path))


# WebSocket


def report(draw: Inputs, **fields) -> dict:
    return {"task": draw.task(), "token": FIRST_TOKEN} | fields


def direct_message(draw: Inputs) -> dict:
    return {"sender": draw.actor(), "receiver": draw.agent(), "message_type": "query", "content": draw.text()}


# For each command on /ws: a function that draws its fields.
WS_COMMANDS: dict[str, Callable[[Inputs], dict]] = {
    "publish": lambda draw: {"event": draw.pick(draw.event, draw.reward)()},
    "request": lambda draw: {"event": draw.event(response_topic=draw.topic()), "timeout_ms": 60_000},
    "subscribe": lambda draw: {"filter": {draw.pick("topic", "scope"): draw.pattern()}},
    "unsubscribe": lambda draw: {},
    "ack": lambda draw: {"group": draw.name(), "id": draw.event_id()},
    "nack": lambda draw: {"group": draw.name(), "id": draw.event_id()},
    "renew": lambda draw: {"group": draw.name(), "ids": [draw.event_id()]},
    "send": lambda draw: {"message": direct_message(draw)},
    "take": lambda draw: {"max": 2},
    "identify": lambda draw: {"agent_id": draw.agent()},
    "work": lambda draw: {"max": 2},
    "complete": lambda draw: report(draw, result=draw.text()),
    "fail": lambda draw: report(draw, reason=draw.text()),
    "heartbeat": report,
    "checkpoint": lambda draw: report(draw, value=draw.text()),
    "log": lambda draw: report(draw, message=draw.text()),
    "output": lambda draw: report(draw, text=draw.text()),
    "ask": lambda draw: report(draw, question=draw.text()),
    "suspend": report,
    "journal": lambda draw: report(draw, entries=[{"name": "s", "value": draw.text()}]),
    "channels": lambda draw: {},
    "embedded": lambda draw: {"id": 1, "vectors": [[1, 0]]},
    "authenticate": lambda draw: {"token": "hyt_000000000000_" + "0" * 43},
    "ping": lambda draw: {},
}


def command(draw: Inputs, name: str) -> dict:
    return {"type": name, "ref": 1} | WS_COMMANDS[name](draw)


@operation("WebSocket", *WS_COMMANDS)
def send_command(client: Client, draw: Inputs, name: str):
    """The commands that follow show whether the first one changed the rights of the connection."""
    agent = draw.actor() if draw.chance(0.7) else None
    client.websocket(command(draw, name), command(draw, name), command(draw, "publish"), agent=agent)


@operation("WebSocket", "cursor", "signals", "group", "new group", "agent")
def subscribe_with(client: Client, draw: Inputs, option: str):
    name = draw.name()
    fields = {
        "cursor": {"filters": [{"topic": draw.pattern()}, {"scope": draw.pattern()}], "cursor": "earliest"},
        "signals": {"filter": {"scope": ">"}, "signals": True},
        "group": {"group": name, "filter": {"topic": name}},
        "new group": {"group": f"{name}.own", "filter": {"topic": draw.pattern()}},
        "agent": {"filters": [{"topic": ">"}, {"topic": draw.pick("Messages", "hypha.direct_messages", "ChatEvents")}]},
    }
    client.websocket({"type": "subscribe"} | fields[option], agent=draw.actor() if option == "agent" else None)


@operation("WebSocket", "default", "chosen")
def reject_an_event_with_a_dead_letter_topic(client: Client, draw: Inputs, choice: str):
    """The node publishes the caller's own event again, as a dead letter."""
    group, topic = f"{draw.name()}.{choice}", draw.name()
    options = {"dead_letter_topic": draw.topic()} if choice == "chosen" else {}
    join = {"type": "subscribe", "group": group, "filter": {"topic": topic, "types": [PROBE]}, "max_attempts": 1}
    connection = client.websocket(join | options, {"type": "publish", "event": draw.event(topic=topic), "ref": 1})
    for event in set(EVENT_ID.findall(connection.received)):
        connection.perform({"type": "nack", "group": group, "id": event.decode()})


@operation("WebSocket")
def replace_the_token_of_an_operator(client: Client, draw: Inputs):
    """The subscriptions of a connection must narrow when it authenticates as a restricted caller."""
    if not client.attempt.caller.is_valid:
        return
    connection = WebSocket(client.endpoint())
    commands = [{"type": "subscribe", "filters": [{"topic": ">"}, {"scope": ">"}, {"topic": "hypha.direct_messages"}]},
                {"type": "subscribe", "signals": True}, {"type": "channels"}]
    assert connection.upgrade(client.operator.token, {"agent": draw.pick(draw.names.me, draw.names.bob)})
    connection.perform(*commands)
    connection.send(WebSocket.frames([{"type": "authenticate", "token": client.token, "ref": "switched"}]))
    if connection.read_until(b'"authenticated"|"error","ref":"switched"|' + CLOSE_FRAME) == b'"authenticated"':
        connection.received[:] = connection.buffer
        client.open.append((client.attempt, connection))
        client.attempt.sent += f"/ws as the operator {describe(commands)}, then authenticate\n"
    else:
        connection.close()


# NATS


def send_nats_requests(client: Client, draw: Inputs, *requests: tuple[str, object], reply: str | None = None):
    """Sends NATS requests. The responses go to a new inbox of the caller, or to the subject `reply`."""
    inbox = new_inbox(draw)
    client.nats(NATS.subscribe(f"{inbox}.*", 1),
                *(NATS.publish(subject, value, reply or f"{inbox}.1") for subject, value in requests))


def new_inbox(draw: Inputs) -> str:
    return f"_INBOX.{draw.rng.getrandbits(64):x}"


def foreign_subject(draw: Inputs) -> str:
    return draw.pick(draw.name(), draw.topic(), f"$HYPHA.mail.{draw.agent()}", f"$HYPHA.signal.{draw.name()}")


def api_call(request: Request) -> tuple[str, dict]:
    path = f"{request.path}?{urlencode(request.query)}" if request.query else request.path
    return "$HYPHA.api", {"method": request.method, "path": path} | ({"body": request.body} if request.body else {})


@operation("NATS", "topics", "queue", "inboxes", "node subjects")
def subscribe_to(client: Client, draw: Inputs, choice: str):
    inbox = draw.names.operator_inbox
    subjects = {
        "inboxes": ["_INBOX.>", "_INBOX.*.*", "*.*.2", f"{inbox}.*", f"{inbox}.2"],
        "node subjects": ["$HYPHA.>", "$HYPHA.*.>", "$HYPHA.mail.*", f"$HYPHA.mail.{draw.agent()}", "$HYPHA.api",
                          *(f"$HYPHA.{kind}.{name}" for kind in ("scope", "signal") for name in (">", draw.name()))],
    }.get(choice) or [">", "*", draw.pattern(), draw.topic(), *draw.names.shared, f"hypha.context.{draw.name()}"]
    queue = draw.name() if choice == "queue" else ""
    client.nats(*(NATS.subscribe(subject, number, queue) for number, subject in enumerate(subjects)))


@operation("NATS", "event", "request", "request with a foreign reply subject")
def publish(client: Client, draw: Inputs, kind: str):
    reply = {"event": "", "request": f"{new_inbox(draw)}.1"}.get(kind, foreign_subject(draw))
    headers = [{"ce-type": PROBE}, {"ce-type": PROBE, "ce-source": draw.agent()}, {"Hypha-Agent": draw.agent()}]
    client.nats(*(NATS.publish(draw.topic(), draw.text(), reply, one) for one in headers * 2))


@operation("NATS")
def publish_on_node_subjects(client: Client, draw: Inputs):
    reward = {key: value for key, value in draw.reward().items() if key != "scope"}
    send_nats_requests(client, draw, (f"$HYPHA.scope.{draw.name()}", reward), (f"$HYPHA.mail.{draw.agent()}", draw.text()),
             (f"$HYPHA.signal.{draw.name()}", draw.text()), (f"$HYPHA.task.{draw.task()}", draw.text()),
             (f"agents.prompt.hypha.cluster.{draw.agent()}", draw.text()), ("$SRV.INFO", ""))


@operation("NATS", "GET", "POST", "PUT")
def call_the_api_with(client: Client, draw: Inputs, method: str):
    routes = [route for route, methods in draw.openapi["paths"].items() if method.lower() in methods]
    send_nats_requests(client, draw, *(api_call(draw.request(method, draw.pick(*routes))) for _ in range(8)))


@operation("NATS")
def direct_the_response_to_another_subject(client: Client, draw: Inputs):
    """The response repeats the caller's event."""
    for _ in range(3):
        call = api_call(Request("POST", "/api/events", draw.event(topic=draw.name(), source=draw.names.me)))
        send_nats_requests(client, draw, call, reply=foreign_subject(draw))


# MCP and A2A


def rpc(path: str, method: str, params: dict, headers: dict) -> Request:
    body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
    return Request("POST", path, body, headers={"Accept": "application/json, text/event-stream"} | headers)


def mcp(method: str, params: dict, agent: str | None = None) -> Request:
    extensions = {"io.modelcontextprotocol/tasks": {}} if method in ("tasks/get", "subscriptions/listen") else {}
    about = {"protocolVersion": MCP_VERSION, "clientInfo": {"name": agent or "model", "version": "1"},
             "clientCapabilities": {"extensions": extensions}}
    headers = {"MCP-Protocol-Version": MCP_VERSION, "Mcp-Method": method, "Hypha-Agent": agent,
               "Mcp-Name": params.get("name") or params.get("uri") or params.get("taskId")}
    meta = {f"io.modelcontextprotocol/{key}": value for key, value in about.items()}
    return rpc("/mcp", method, params | {"_meta": meta}, {name: value for name, value in headers.items() if value})


def call_tool(tool: dict, client: Client, draw: Inputs):
    for _ in range(3):
        arguments = draw.value(tool["inputSchema"])
        if tool["name"] == "send_message" and draw.chance(0.5):
            arguments["to"] = f"chat:{draw.name()}"
        if tool["name"] == "agent_show":
            arguments["agent_id"] = draw.agent()
        if tool["name"] == "finish_task":
            arguments["task_id"] = f"{draw.task()}#{FIRST_TOKEN}"
        client.http(mcp("tools/call", {"name": tool["name"], "arguments": arguments}, draw.pick(None, draw.actor())))


def resources(draw: Inputs) -> list[str]:
    named = [f"{scheme}://{draw.name()}" for scheme in ("signals", "context", "task", "chat", "trace")]
    return ["signals://all", "agents://all", "tasks://open", "cluster://members", *named]


@operation("MCP")
def read_resources(client: Client, draw: Inputs):
    for uri in resources(draw):
        client.http(mcp("resources/read", {"uri": uri}))
    client.http(mcp("prompts/get", {"name": "review_trace", "arguments": {"trace_id": draw.name()}}))


@operation("MCP")
def follow_resources_and_tasks(client: Client, draw: Inputs):
    client.http(mcp("tasks/get", {"taskId": draw.name()}))
    wanted = {"resourceSubscriptions": resources(draw), "taskIds": [draw.name()]}
    client.http(mcp("subscriptions/listen", {"notifications": wanted}))


def a2a(draw: Inputs, method: str, params: dict) -> Request:
    return rpc(draw.pick("/a2a", f"/a2a/{draw.agent()}"), method, params, {"A2A-Version": "1.0"})


@operation("A2A", "SendMessage", "SendStreamingMessage")
def send_with(client: Client, draw: Inputs, method: str):
    for ids in ({}, {"contextId": draw.name()}, {"taskId": draw.name()}):
        message = {"messageId": draw.name(), "role": "ROLE_USER", "parts": [{"text": draw.text()}]} | ids
        client.http(a2a(draw, method, {"message": message, "configuration": {"returnImmediately": True}}))


@operation("A2A", "GetTask", "SubscribeToTask", "ListTasks", "CancelTask", "GetExtendedAgentCard")
def call_method(client: Client, draw: Inputs, method: str):
    for task in draw.names.shared if method == "GetTask" else [draw.name()]:
        client.http(a2a(draw, method, {"id": task}))
