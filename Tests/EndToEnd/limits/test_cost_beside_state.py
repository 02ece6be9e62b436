"""The cost of an operation follows its result, and not the size of the state.

Each row of `OPERATIONS` runs at a node with a small state, and at one with a state that is 100 times larger. Lists ask for ten
items, so the results have the same size at both. With `-s`, pytest prints the instructions.
"""

import contextlib
import itertools
import json
import resource
import time
import uuid

import pytest

from support import instructions
from support.cluster import LOOPBACK, Cluster
from support.rawsocket import CLOSE, PONG, WebSocketWire, Wire, request
from support.readers import EventStream

pytestmark = pytest.mark.soak

SMALL, LARGE = 20, 2_000
MOST_GROWTH = 3
# More would make the small state large.
REPETITIONS = 4
RETRIES, PAUSE_S = 30, 5
HOUR_MS = 3_600_000

# The core: the routes with these tags, those below these paths, and those that give a task to an agent and end it.
TAGS = {"Events", "Bus", "Signals", "Agents", "Chats"}
PATHS = "/api/events", "/api/presence"
ASSIGNMENT = {"POST /api/tasks", "POST /api/tasks/claim", *(f"POST /api/tasks/{{id}}/{verb}" for verb in ("claim", "heartbeat", "complete", "fail"))}

#: The rows that may grow like the state, each with its reason.
EXCEPTIONS = {
    # The result grows too.
    "GET /api/chats/{id}, wide": "the response names every member",
    # The response depends on every candidate.
    "GET /api/signals, the strongest": "signals decay at their own rates, so their order changes without a write",
    "GET /api/least-busy-agent, of all": "rendezvous hashing weighs every candidate for the request's key",
    # An index, or an earlier limit, would remove these.
    "GET /api/events, of a pattern with many topics": "it opens the list of every matching topic",
    "GET /api/events/trace/{trace_id}": "it sorts all events of the trace",
    "GET /api/signals, of a pattern": "it looks for the pattern in every scope",
    "GET /api/capabilities": "it collects and sorts all capabilities",
    "GET /api/prompt-agents": "it scans the names of all documents, and sorts those of the prompt agents",
    "GET /api/chats, of an agent in many": "it checks the agent's role in each of its chats",
    "GET /api/chats/{id}/members": "it sorts all members",
    "DELETE /api/events/{id}": "a sweep in the background visits the whole log",
    "PUT /api/capabilities/{name}": "the skills of every connected worker are read again",
    "PUT /api/prompt-agents/{agent_id}": "every open task is decided again",
    "DELETE /api/prompt-agents/{agent_id}": "every open task is decided again",
}


def note(topic: str, **more) -> dict:
    return {"topic": topic, "type": "noted", "source": "ada", "data": {"user": 1}, **more}


def reward(scope: str, pattern: str, value: float = 0.1) -> dict:
    return {"type": "reward", "scope": scope, "trace_id": "long", "agent_id": "ada", "payload": {"pattern": pattern, "value": value}}


class State(contextlib.ExitStack):
    """A counted node that has `size` of each thing."""

    def __init__(self, directory, size: int):
        super().__init__()
        self.size, self.numbers, self.crowd, self.heard_at = size, itertools.count(), [], time.monotonic()
        self.cluster = Cluster(1, directory, profile="lan", wrap=lambda _: instructions.counting(directory))
        self.node, self.http = self.cluster[0], None
        # Callgrind writes its profile when the node exits.
        self.callback(self.cluster.stop, seconds=60)
        self.callback(lambda: self.http and self.http.socket.close())

    def fill(self):
        self.cluster.start(seconds=300)
        self.reconnect()
        for agent in "ada", "bob", "eve":
            self.call("PUT", f"/api/agents/{agent}", {"capabilities": ["rare"]})
        self.call("PUT", "/api/retention/tokens", {"live": True})
        self.call("POST", "/api/chats", {"id": "wide", "created_by": "ada", "participants": ["bob"]})
        self.call("POST", "/api/chats", {"id": "long", "created_by": "ada", "participants": ["bob"]})
        for k in range(self.size):
            self.call("POST", "/api/events", [note("news"), note(f"news.{k}"), reward("ui", f"p{k}", 0.5), reward(f"team.{k}", "p")])
            self.call("PUT", f"/api/agents/a{k}", {"agent_type": "clerk", "capabilities": ["sql", f"skill{k}"]})
            self.call("PUT", f"/api/agents/beating{k}", {})
            self.call("PUT", f"/api/prompt-agents/prompt{k}", {"model": "small"})
            self.call("PUT", f"/api/chats/wide/members/a{k}", {}, "ada")
            self.call("POST", "/api/chats", {"id": f"chat{k}", "created_by": "eve", "participants": [f"a{k}"]})
            self.call("POST", "/api/chats/long/messages", {"content": "hello"}, "ada")
            self.call("POST", "/api/tasks", {"created_by": "ada", "description": "wait", "skills_required": ["missing"]})
        # These time out five minutes later. Sent together, they disturb the measurements only briefly.
        for k in range(self.size):
            self.call("POST", f"/api/agents/beating{k}/heartbeat")
        message = self.call("POST", "/api/chats/wide/messages", HELLO, "ada")
        for k in range(self.size):
            self.call("POST", f"/api/chats/wide/messages/{message['id']}/read", None, f"a{k}")
            self.crowd.append(socket := self.enter_context(self.socket(f"a{k}")))
            command(socket, "subscribe", filters=[{"topic": topic, "payload": {"user": k}} for topic in ("news", "tokens", f"in.{k}")])
            command(socket, "subscribe", signals=True, filter={"scope": f"team.{k}"})
            command(socket, "work", max=10)
            self.keep_crowd()
        instructions.control(self.node, "instrumentation", "on")

    def reconnect(self):
        """The node closes a connection that was idle while the other node worked."""
        if self.http:
            self.http.socket.close()
        self.http = Wire(LOOPBACK, self.node.http, seconds=120)

    def keep_crowd(self):
        """The node also closes silent WebSockets."""
        if time.monotonic() - self.heard_at > 10:
            for socket in self.crowd:
                socket.frame(PONG)
            self.heard_at = time.monotonic()

    def socket(self, agent: str, path: str = "/ws") -> WebSocketWire:
        return WebSocketWire(LOOPBACK, self.node.http, f"{path}?agent={agent}" if agent else path, seconds=120)

    def call(self, method: str, path: str, body=None, agent: str | None = None):
        self.http.send(request(method, path, b"" if body is None else json.dumps(body).encode(), (f"Hypha-Agent: {agent}",) if agent else ()))
        response = self.http.response()
        assert response.status < 300, f"{method} {path}: {response.body}"
        return json.loads(response.body) if "json" in response.headers.get("content-type", "") else None

    def name(self) -> str:
        return f"new{next(self.numbers)}"

    def cost(self, prepare) -> float:
        """The instructions for one operation. A first one, which is not counted, fills the caches."""
        self.reconnect()
        self.keep_crowd()
        first, *others = [prepare(self) for _ in range(1 + REPETITIONS)]
        first()
        self.call("GET", f"/api/presence/a{self.size - 1}")
        return instructions.count(self.node, lambda: [operation() for operation in others]) / REPETITIONS


def command(socket: WebSocketWire, kind: str, **fields):
    socket.text({"type": kind, "ref": "mine", **fields})
    while (message := socket.next_message()).get("ref") != "mine":
        pass
    assert message["type"] != "error", message


# Each row is a function that takes a `State`, makes what one operation uses up, and returns the operation.


def call(method: str, path: str, body=None, agent: str | None = None, needs=lambda state: {}):
    """A request. `needs` returns the values of the placeholders in `path`, and may return more of the `body`."""
    def prepare(state):
        values = {"new": state.name()} | needs(state)
        return lambda: state.call(method, path.format(**values), body | values["body"] if "body" in values else body, agent)
    return prepare


def get(path: str, agent: str | None = None, **options):
    return call("GET", path, agent=agent, **options)


def made(method: str, path: str, body, agent: str | None = None):
    """Makes a thing. Its id is the placeholder `id`."""
    def needs(state):
        name = state.name()
        return {"id": state.call(method, path.format(new=name), body, agent).get("id", name)}
    return needs


def visit(agent: str | None, *commands: tuple[str, dict]):
    """Connects, sends the commands, and disconnects."""
    def operation(state):
        with state.socket(agent) as socket:
            for kind, fields in (*commands, ("ping", {})):
                command(socket, kind, **fields)
            socket.frame(CLOSE, b"\x03\xe8").ends()
        state.call("GET", "/api/presence/a0")
    return lambda state: lambda: operation(state)


def open_a_stream(state):
    def operation():
        with EventStream(state.node, {"topic": "news"}, agent="bob", seconds=120) as stream:
            assert stream.read()["type"] == "cursor"
        state.call("GET", "/api/presence/a0")
    return operation


def request_on_a_socket(state):
    def operation():
        with state.socket(None, "/ws/requests") as socket:
            assert b" 200 " in socket.text(request("GET", "/api/agents/ada")).next_frame()[1]
    return operation


def request_and_reply(state):
    topic, correlation = state.name(), str(uuid.uuid4())
    responder = state.enter_context(state.socket(None))
    command(responder, "subscribe", filter={"topic": topic})
    question = note(topic, correlation_id=correlation, response_topic="replies", response_event="noted")

    def operation():
        state.http.send(request("POST", "/api/request", json.dumps(question).encode()))
        assert responder.next_message()["type"] == "event"
        command(responder, "publish", event=note("replies", correlation_id=correlation))
        response = state.http.response()
        assert response.status == 200, response.body
        responder.socket.close()
    return operation


def open_task(state) -> dict:
    return {"id": state.call("POST", "/api/tasks", TASK | {"skills_required": ["rare"]})["id"]}


def claimed_task(state) -> dict:
    task = open_task(state)
    return task | {"body": {"token": state.call("POST", f"/api/tasks/{task['id']}/claim", {"agent_id": "bob"})["token"]}}


def available_agent(state) -> dict:
    """A registration counts for only five minutes, which filling the large state can exceed."""
    state.call("POST", "/api/agents/ada/heartbeat")
    return {}


def new_member(state) -> dict:
    agent = AN_AGENT(state)
    state.call("PUT", f"/api/chats/wide/members/{agent['id']}", {}, "ada")
    return agent


def mark_as_read(state):
    message = state.call("POST", "/api/chats/wide/messages", HELLO, "ada")
    return lambda: state.call("POST", f"/api/chats/wide/messages/{message['id']}/read", None, "a1")


def with_new(field: str):
    return lambda state: {"body": {field: state.name()}}


TASK = {"created_by": "ada", "description": "sum the ledger", "lease_ms": HOUR_MS}
HELLO = {"content": "hello"}
AN_EVENT = made("POST", "/api/events", note("news"))
AN_AGENT = made("PUT", "/api/agents/{new}", {"capabilities": ["sql"]})
A_CHAT = made("POST", "/api/chats", {"created_by": "eve", "participants": ["a1"]})

#: A name is a route, and after a comma the case. Reads come first, because writes add to the small state.
OPERATIONS = {
    "GET /api/events": get("/api/events?limit=10"),
    "GET /api/events, of a pattern with many topics": get("/api/events?topic=news.*&limit=10"),
    "GET /api/events/scope/{scope}": get("/api/events/scope/ui?limit=10"),
    "GET /api/events/trace/{trace_id}": get("/api/events/trace/long?limit=10"),
    "GET /api/events/topic/{topic}": get("/api/events/topic/news?limit=10"),
    "GET /api/events/{id}": get("/api/events/{id}", needs=AN_EVENT),
    "GET /api/signals": get("/api/signals?limit=10"),
    "GET /api/signals, of a scope": get("/api/signals?scope=ui&limit=10"),
    "GET /api/signals, of a pattern": get("/api/signals?pattern=p1&limit=10"),
    "GET /api/signals, the strongest": get("/api/signals?scope=ui&strongest=10"),
    "GET /api/signals/{scope}/{pattern}": get("/api/signals/ui/p1"),
    "GET /api/agents": get("/api/agents?limit=10"),
    "GET /api/agents, alive with a capability": get("/api/agents?capability=sql&alive=true&limit=10"),
    "GET /api/agents, with a status": get("/api/agents?status=active&limit=10"),
    "GET /api/agents/{agent_id}": get("/api/agents/a1"),
    "GET /agents/{agent_id}": get("/agents/a1"),
    "GET /api/capabilities": get("/api/capabilities?limit=10"),
    "GET /api/least-busy-agent, of a few": get("/api/least-busy-agent?capability=rare", needs=available_agent),
    "GET /api/least-busy-agent, of all": get("/api/least-busy-agent?capability=sql"),
    "GET /api/prompt-agents": get("/api/prompt-agents?limit=10"),
    "GET /api/prompt-agents/{agent_id}": get("/api/prompt-agents/prompt1"),
    "GET /api/presence": get("/api/presence?limit=10"),
    "GET /api/presence/{agent_id}": get("/api/presence/a1"),
    "GET /api/chats": get("/api/chats?limit=10"),
    "GET /api/chats, of an agent in many": get("/api/chats?agent_id=eve&limit=10"),
    "GET /api/chats/{id}, long": get("/api/chats/long"),
    "GET /api/chats/{id}, wide": get("/api/chats/wide"),
    "GET /api/chats/{id}/members": get("/api/chats/wide/members?limit=10"),
    "GET /api/chats/{id}/messages": get("/api/chats/long/messages?limit=10", "bob"),
    "GET /api/chats/{id}/feed": get("/api/chats/long/feed?last=10", "bob"),
    "GET /api/agents/{agent_id}/unread": get("/api/agents/bob/unread", "bob"),
    "GET /api/tasks": get("/api/tasks?limit=10"),
    "GET /ws, connect and disconnect": visit("bob"),
    "GET /ws, as a subscriber": visit("bob", ("subscribe", {"filter": {"topic": "news", "payload": {"user": -1}}})),
    "GET /ws, as a watcher": visit("bob", ("subscribe", {"signals": True, "filter": {"scope": "team.1"}})),
    "GET /ws, as a worker": visit("a1", ("work", {"max": 1})),
    "GET /ws/requests": request_on_a_socket,
    "GET /api/stream": open_a_stream,
    "POST /api/events, beside filters on payloads": call("POST", "/api/events", note("news")),
    "POST /api/events, on a live topic": call("POST", "/api/events", note("tokens")),
    "POST /api/events, a signal beside watchers": call("POST", "/api/events", reward("team.1", "p")),
    "POST /api/events, a signal in a large scope": call("POST", "/api/events", reward("ui", "p1")),
    "POST /api/request": request_and_reply,
    "DELETE /api/events/{id}": call("DELETE", "/api/events/{id}", needs=AN_EVENT),
    "POST /api/agents/{agent_id}/heartbeat": call("POST", "/api/agents/beating1/heartbeat"),
    "PUT /api/agents/{agent_id}": call("PUT", "/api/agents/{new}", {"capabilities": ["sql"]}),
    "PATCH /api/agents/{agent_id}": call("PATCH", "/api/agents/a1", {}, needs=with_new("description")),
    "DELETE /api/agents/{agent_id}": call("DELETE", "/api/agents/{id}", needs=AN_AGENT),
    "PUT /api/capabilities/{name}": call("PUT", "/api/capabilities/{new}", {"includes": ["skill1"]}),
    "PUT /api/prompt-agents/{agent_id}": call("PUT", "/api/prompt-agents/{new}", {"model": "small"}),
    "DELETE /api/prompt-agents/{agent_id}": call("DELETE", "/api/prompt-agents/{id}", needs=made("PUT", "/api/prompt-agents/{new}", {"model": "small"})),
    "POST /api/chats": call("POST", "/api/chats", {"created_by": "eve", "participants": ["a1"]}),
    "PATCH /api/chats/{id}": call("PATCH", "/api/chats/long", {}, "ada", needs=with_new("topic")),
    "DELETE /api/chats/{id}": call("DELETE", "/api/chats/{id}", None, "eve", needs=A_CHAT),
    "POST /api/chats/{id}/messages, long": call("POST", "/api/chats/long/messages", HELLO, "ada"),
    "POST /api/chats/{id}/messages, to many members that do not listen": call("POST", "/api/chats/wide/messages", HELLO, "ada"),
    "POST /api/chats/{id}/messages/{message_id}/read": mark_as_read,
    "PUT /api/chats/{id}/members/{agent_id}": call("PUT", "/api/chats/wide/members/{id}", {}, "ada", needs=AN_AGENT),
    "DELETE /api/chats/{id}/members/{agent_id}": call("DELETE", "/api/chats/wide/members/{id}", None, "ada", needs=new_member),
    "POST /api/tasks, beside idle workers": call("POST", "/api/tasks", TASK | {"skills_required": ["sql"]}),
    "POST /api/tasks/{id}/claim": call("POST", "/api/tasks/{id}/claim", {"agent_id": "bob"}, needs=open_task),
    "POST /api/tasks/claim": call("POST", "/api/tasks/claim", {"agent_id": "bob", "max": 1, "wait_ms": 20_000}, needs=open_task),
    "POST /api/tasks/{id}/heartbeat": call("POST", "/api/tasks/{id}/heartbeat", {"agent_id": "bob"}, needs=claimed_task),
    "POST /api/tasks/{id}/complete": call("POST", "/api/tasks/{id}/complete", {"agent_id": "bob", "result": 42}, needs=claimed_task),
    "POST /api/tasks/{id}/fail": call("POST", "/api/tasks/{id}/fail", {"agent_id": "bob", "reason": "no", "retry": False}, needs=claimed_task),
}


@pytest.fixture(scope="module")
def states(tmp_path_factory):
    instructions.require()
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with State(tmp_path_factory.mktemp("small"), SMALL) as small, State(tmp_path_factory.mktemp("large"), LARGE) as large:
        large.fill()
        small.fill()
        yield small, large


def test_each_route_of_the_core_has_a_row(openapi):
    routes = {f"{method.upper()} {path}": bool(TAGS & set(route["tags"])) or path.startswith(PATHS)
              for path, methods in openapi["paths"].items() for method, route in methods.items()}
    measured = {name.partition(",")[0] for name in OPERATIONS}
    assert {route for route, is_core in routes.items() if is_core} | ASSIGNMENT <= measured <= routes.keys()
    assert EXCEPTIONS.keys() <= OPERATIONS.keys()


@pytest.mark.parametrize("name", OPERATIONS)
def test_the_cost_does_not_follow_the_state(states, name):
    small, large = states
    before, after = small.cost(OPERATIONS[name]), large.cost(OPERATIONS[name])
    most = before * MOST_GROWTH * (LARGE // SMALL if name in EXCEPTIONS else 1)
    # Work that runs by the clock, such as the end of the heartbeats, can fall into a measurement. It only ever adds.
    for _ in range(RETRIES):
        if after > most:
            time.sleep(PAUSE_S)
            small.keep_crowd()
            after = min(after, large.cost(OPERATIONS[name]))
    print(f"\n| {name} | {before:,.0f} | {after:,.0f} | {after / before:.1f} |")
    assert after <= most, f"see callgrind_annotate --inclusive=yes {instructions.last_profile(large.node)}"
