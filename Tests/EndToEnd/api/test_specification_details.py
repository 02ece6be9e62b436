"""Minor requirements of the project's original specifications, the seeds. Each test is named after its section."""

import json
import threading
import time

import pytest
from websockets.sync.client import connect

from support.agents import introduce
from support.cluster import Cluster, poll


@pytest.fixture(scope="module")
def nodes(three):
    for agent in ("ada", "bob", "eve"):
        introduce(three[0], agent)
    return three


class Listener:
    def __init__(self, node, *filters: dict):
        self.socket = connect(node.ws_url, proxy=None)
        self.socket.send(json.dumps({"type": "subscribe", "filters": filters, "ref": 1}))
        assert json.loads(self.socket.recv(timeout=5))["type"] == "subscribed"

    def receive(self, seconds: float = 5) -> dict:
        return json.loads(self.socket.recv(timeout=seconds))["data"]

    def assert_idle(self):
        with pytest.raises(TimeoutError):
            self.receive(0.3)


def test_message_bus_subscription_based_routing_and_history_for_audit(nodes):
    """Seed 001, "Message Bus": an auditor subscribes to others' messages by type, and finds them by run."""
    auditor = Listener(nodes[2], {"topic": "hypha.direct_messages", "types": ["proposal"]})
    for number, type in enumerate(("query", "proposal")):
        sent = nodes[number].post("/api/bus/messages", {
            "sender": "ada", "receiver": "bob", "message_type": type, "content": type, "run_id": f"run {number}"})
        assert sent.status_code == 201
    received = auditor.receive()
    assert (received["sender"], received["receiver"], received["content"]) == ("ada", "bob", "proposal")
    auditor.assert_idle()
    poll(lambda: [m["content"] for m in nodes[2].get("/api/bus/history?run_id=run 0").json()] == ["query"], 5, "the run's message is there")


def test_websocket_server_filters_on_the_payload(nodes):
    """Seed 000, "Scope-based filtering", extended to filters on the payload."""
    wanted = Listener(nodes[1], {"scope": "ui.>", "payload": {"level": "error", "user.id": 7}}, {"topic": "jobs", "payload": {"size": 3}})
    event = {"type": "proposal", "scope": "ui.login", "trace_id": "t", "agent_id": "ada"}
    for payload in ({"level": "error", "user": {"id": 8}}, {"level": "error"}, {"level": "error", "user": {"id": 7.0}, "n": 1}):
        nodes[0].emit(event | {"payload": payload})
    assert wanted.receive()["payload"]["n"] == 1
    nodes[0].emit({"topic": "jobs", "type": "new", "source": "ada", "data": {"size": 2}})
    nodes[0].emit({"topic": "jobs", "type": "new", "source": "ada", "data": {"size": 3}})
    assert wanted.receive()["data"]["size"] == 3
    wanted.assert_idle()


def test_get_events_by_trace_id_shows_events_of_every_kind(nodes):
    """Seed 000, `getEventsByTraceId`, and seed 004, "Distributed tracing"."""
    nodes[0].emit({"type": "proposal", "scope": "s", "trace_id": "trace 7", "agent_id": "ada", "payload": {}})
    nodes[1].emit({"topic": "jobs", "type": "new", "source": "ada", "correlation_id": "trace 7", "data": {}})
    nodes[2].post("/api/bus/messages", {"sender": "ada", "receiver": "bob", "message_type": "query", "content": 1, "correlation_id": "trace 7"})
    kinds = [{"scope", "topic", "sender"}]
    poll(lambda: [{key for event in nodes[0].get("/api/events/trace/trace%207").json() for key in event} & kinds[0]] == kinds, 5, "all three are found")


def test_event_versioning_and_schema_registry(nodes):
    """Seed 003, "Event Versioning and Schema Registry": invalid payloads are rejected if the schema is enforced."""
    for version, type in (("1.0.0", "string"), ("1.1.0", "integer")):
        schema = {"type": "object", "properties": {"age": {"$ref": "#/$defs/age"}}, "required": ["age"], "$defs": {"age": {"type": type, "minimum": 0}}}
        assert nodes[0].post("/v1/schemas", {"schema": {"schemaName": "person", "version": version, "jsonSchema": schema}}).status_code == 200
    wanted = {"eventName": "born", "topic": "people", "description": "", "payloadSchemaName": "person", "enforced": True}
    assert nodes[0].post("/v1/events?ack=mem:3", {"event": wanted}).status_code == 200
    wrong = nodes[1].post("/api/events", {"topic": "people", "type": "born", "source": "ada", "data": {"age": "young"}})
    assert wrong.status_code == 400 and "age must be integer" in wrong.text, wrong.text
    assert nodes[2].post("/api/events", {"topic": "people", "type": "born", "source": "ada", "data": {"age": -1}}).status_code == 400
    nodes[1].emit({"topic": "people", "type": "born", "source": "ada", "data": {"age": 3}})
    nodes[1].emit({"topic": "people", "type": "other", "source": "ada", "data": {}})
    strange = {"eventName": "x", "topic": "people", "payloadSchema": {"properties": {"a": {"pattern": "x+"}}}, "enforced": True}
    refused = nodes[1].post("/v1/events", {"event": strange})
    assert refused.status_code >= 400 and "pattern" in refused.text, refused.text


def test_message_bus_configurable_queue_size_and_retention(tmp_path):
    """Seed 001, "Configurable queue size and retention"."""
    cluster = Cluster(1, tmp_path, extra=["--mailbox-size", "10", "--mailbox-history", "12"]).start()
    assert cluster[0].request("PUT", "/api/retention/hypha.direct_messages.bob", json={"when_full": "drop"}).status_code == 200
    for number in range(20):
        cluster[0].post("/api/bus/messages", {"sender": "ada", "receiver": "bob", "message_type": "query", "content": number})
    poll(lambda: cluster[0].get("/api/bus/count?agent_id=bob").json() == {"agent_id": "bob", "count": 10, "dropped": 10}, 5, "the oldest are dropped")
    assert [m["content"] for m in cluster[0].get("/api/bus/history").json()] == list(range(8, 20))
    cluster.stop()


def test_speaker_selection_protocol_time_slots(nodes):
    """Seed 003, "Speaker Selection Protocol": a turn ends after `max_messages` messages."""
    chat = nodes[0].post("/api/chats?ack=mem:3", {"chat_type": "group", "created_by": "ada", "participants": ["ada", "bob"]}).json()["id"]
    rules = nodes[0].request("PATCH", f"/api/chats/{chat}/speaker?ack=mem:3", json={"max_messages": 2, "required": True}, headers={"Hypha-Agent": "ada"})
    assert rules.status_code == 200, rules.text
    for agent in ("ada", "bob"):
        assert nodes[1].post(f"/api/chats/{chat}/speaker/request?ack=mem:3", {"agent_id": agent}).status_code == 200
    for _ in range(2):
        assert nodes[2].post(f"/api/chats/{chat}/messages", {"content": "I"}, headers={"Hypha-Agent": "ada"}).status_code == 201
    poll(lambda: nodes[2].get(f"/api/chats/{chat}/speaker").json()["current_speaker"] == "bob", 5, "the next one has the turn")
    poll(lambda: nodes[0].get("/api/agents/ada/reputation").json()["turns_yielded"] == 1, 5, "that counts for the first one")


def test_signal_alpha_and_lambda(nodes):
    """Seed 000, the model `Signal`: each has an amplification and a decay of its own."""
    event = {"scope": "own", "trace_id": "t", "agent_id": "ada"}
    nodes[0].emit(event | {"type": "proposal", "payload": {"pattern": "p", "alpha": 2, "lambda": 0.5}})
    nodes[0].emit(event | {"type": "reward", "payload": {"pattern": "p", "value": 0.1}})
    nodes[0].emit(event | {"type": "proposal", "payload": {"pattern": "q"}})
    at = int(time.time() * 1_000) + 60_000

    def seen(node):
        return {one["pattern"]: (one["alpha"], one["lambda"], round(one["strength"], 3)) for one in node.get(f"/api/signals?scope=own&at={at}").json()}

    poll(lambda: all(seen(node) == {"p": (2, 0.5, 0.25), "q": (1.2, 0.95, 0.285)} for node in nodes), 5, "all nodes see the same")
    refused = nodes[0].post("/api/events", event | {"type": "proposal", "payload": {"pattern": "p", "lambda": 2}})
    assert refused.status_code == 400 and "lambda" in refused.text


def test_integration_with_langchain_message_handling(nodes):
    """Seed 003, "Integration with LangChain": a processor may change a message before it is stored."""
    chat = nodes[0].post("/api/chats?ack=mem:3", {
        "chat_type": "group", "created_by": "ada", "participants": ["ada", "bob"],
        "processor": {"topic": "chain", "timeout_ms": 1_000, "otherwise": "refuse"}}).json()["id"]

    def post(content, **members):
        return nodes[2].post(f"/api/chats/{chat}/messages", {"content": content} | members, headers={"Hypha-Agent": "ada"})

    assert post("hello").status_code == 503, "the processor is not connected"
    listener = Listener(nodes[1], {"topic": "chain"})

    def chain():
        for _ in range(3):
            event = listener.receive(10)
            text = event["data"]["message"]["content"]
            data = {"refuse": "rude"} if text == "damn" else {"content": text.upper(), "langchain_context": {"tone": "loud"}}
            nodes[1].emit({"topic": event["response_topic"], "type": "processed", "source": "chain", "correlation_id": event["correlation_id"], "data": data})

    thread = threading.Thread(target=chain)
    thread.start()
    id = "0190b5e2-7c1a-4d3e-9f00-1234567890ac"
    stored = post("hello", id=id)
    assert stored.status_code == 201 and stored.json()["content"] == "HELLO" and stored.json()["langchain_context"] == {"tone": "loud"}
    assert post("hello", id=id).json()["content"] == "HELLO"
    refused = post("damn")
    assert refused.status_code == 403 and "rude" in refused.text
    assert post("bye").json()["content"] == "BYE"
    thread.join()
    poll(lambda: [m["content"] for m in nodes[0].get(f"/api/chats/{chat}/messages").json()] == ["HELLO", "BYE"], 5, "only these are stored")
