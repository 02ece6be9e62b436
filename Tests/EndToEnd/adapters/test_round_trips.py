"""One property for all adapters: a random message comes out equal, or the client gets an error that names the cause.

Each message enters at one node and leaves at another. A path returns the message as it came out, or raises `Refused`.
"""

import base64
import itertools
import json
import os
import re
import uuid
from collections import Counter
from urllib.parse import quote, unquote

import pytest
import requests
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from support.cluster import Cluster, poll
from support.folders import Folder
from support.nats_wire import Wire, with_nats
from support.workers import Agent

EXAMPLES = 400 if os.environ.get("HYPHA_SOAK") else 30
numbers = itertools.count()


class Refused(Exception):
    """The text of an error that the sender has received."""


# Messages

texts = st.text(max_size=40) | st.sampled_from(["", " 1.0 ", '{"a": 1}', "a\r\n\r\nb", "e" + "\u0301" * 70, "é" * 40_000])
names = st.text("abcXYZ09-_", min_size=1, max_size=8)
values = st.recursive(st.none() | st.booleans() | st.integers(-2**53, 2**53) | st.floats(-1e9, 1e9) | st.text(max_size=20),
                      lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3), max_leaves=8)
objects = st.dictionaries(names, values, min_size=1, max_size=3)
documents = st.builds(lambda value, indent, ascii, around: (around + json.dumps(value, indent=indent, ensure_ascii=ascii) + around).encode(),
                      values, st.sampled_from([None, 2, "\t"]), st.booleans(), st.sampled_from(["", "\n", " \r\n"]))
payloads = st.binary(max_size=60) | texts.map(str.encode) | documents | st.sampled_from(
    [b"[" * 128 + b"]" * 128, b'{"a":1,"a":2}', b"1.50", b'"\\u00e9\\/"', b'{"data_base64":"AA"}', b"\xff" * 1_000_000, b"[" + b"1, " * 300_000 + b"1]"])
header_lines = st.builds(lambda name, gap, value: name.encode() + b":" + gap + value.replace(b"\r", b"").replace(b"\n", b"") + b"\r\n",
                         names | st.sampled_from(["ce-id", "ce-type", "ce-time", "Traceparent"]), st.sampled_from([b"", b" ", b"\t "]),
                         st.binary(max_size=12) | names.map(str.encode))
header_blocks = st.just(b"") | st.lists(header_lines, max_size=4).map(lambda lines: b"NATS/1.0\r\n" + b"".join(lines) + b"\r\n")
nats_messages = st.tuples(header_blocks, payloads)

attributes = st.fixed_dictionaries(
    {"source": st.sampled_from(["/orders", "https://example.com/a?b=c"]), "type": names},
    optional={"subject": st.text(min_size=1, max_size=20), "time": st.just("2026-01-31T12:00:00.123456+02:00"), "ext1": st.text(min_size=1, max_size=20)})
media_types = st.sampled_from(["application/json", "text/plain; charset=utf-8", "application/octet-stream", "application/xml"])
structured_data = (st.fixed_dictionaries({"data": values}) | st.fixed_dictionaries({"data": texts, "datacontenttype": st.just("text/plain")})
                   | st.fixed_dictionaries({"data_base64": st.binary(min_size=1).map(lambda data: base64.b64encode(data).decode())}))

contents = st.binary(max_size=60).map(lambda data: base64.b64encode(data).decode())
described = {"filename": names, "mediaType": media_types, "metadata": objects}
parts = st.one_of(st.fixed_dictionaries({kind: content}, optional=described) for kind, content in
                  {"text": texts, "data": values, "raw": contents, "url": st.just("https://example.com/a")}.items())
files = st.one_of(st.fixed_dictionaries({kind: content}, optional={"name": names, "mimeType": media_types}) for kind, content in
                  {"bytes": contents, "uri": st.just("https://example.com/a")}.items())
legacy_parts = st.one_of(st.fixed_dictionaries({"kind": st.just(kind), kind: content}, optional={"metadata": objects})
                         for kind, content in {"text": texts, "data": objects, "file": files}.items())


def a2a_messages(part):
    return st.fixed_dictionaries({"parts": st.lists(part, min_size=1, max_size=4), "contextId": names, "metadata": objects})


# Paths

class Paths:
    """Three nodes with an agent `echo` at the last, and `far`, which is that agent as a remote one over A2A."""

    def __init__(self, cluster):
        self.first, self.middle, self.last = cluster
        self.sender, self.receiver = Wire(self.first.nats), Wire(self.last.nats)
        self.sender.exchange("SUB _INBOX.s 1\r\n")
        self.receiver.exchange("SUB trip.> 1\r\n")
        poll(lambda: self.first.metric("hypha_nats_peer_interests") == 1, 10, "the first node knows the subscription")

    def nats(self, message, reply=""):
        output = self.sender.exchange(Wire.publication("trip.a", message[1], reply, message[0]))
        if errors := output.removeprefix(b"PING\r\n").removesuffix(b"PONG\r\n"):
            raise Refused(errors.decode())
        return self.receiver.message()

    def nats_request(self, message):
        return self.nats(message, "_INBOX.s")

    @staticmethod
    def accepted(reply: requests.Response) -> requests.Response:
        if 400 <= reply.status_code < 500:
            raise Refused(reply.text)
        assert reply.ok, reply.text
        return reply

    def cloud_event(self, headers, body, accept="*/*") -> requests.Response:
        sent = self.accepted(self.first.request("POST", "/compat/cloudevents/topics/trips", headers=headers, data=body))
        path = sent.headers["Location"].removeprefix(self.first.url)
        return self.last.get(path, headers={"Hypha-Clock": sent.headers["Hypha-Clock"], "Accept": accept})

    def cloudevents_binary(self, message):
        given, media_type, data = message
        headers = {f"ce-{name}": quote(value) for name, value in (given | {"specversion": "1.0", "id": str(next(numbers))}).items()}
        reply = self.cloud_event(headers | {"Content-Type": media_type}, data)
        found = {name[3:]: unquote(value) for name, value in reply.headers.items() if name.startswith("ce-")}
        assert (found.pop("id"), found.pop("specversion")) == (headers["ce-id"], "1.0")
        return found, reply.headers["Content-Type"], reply.content

    def cloudevents_structured(self, message):
        media_type, identity = "application/cloudevents+json", {"specversion": "1.0", "id": str(next(numbers))}
        found = self.cloud_event({"Content-Type": media_type}, json.dumps(message | identity), media_type).json()
        assert {name: found.pop(name) for name in identity} == identity
        return found

    def rpc(self, node, path, method, params):
        response = self.accepted(node.post(path, {"jsonrpc": "2.0", "id": 1, "method": method, "params": params})).json()
        if "error" in response:
            raise Refused(response["error"]["message"])
        return response["result"]

    def a2a(self, message, agent="echo", method="SendMessage"):
        result = self.rpc(self.first, f"/a2a/{agent}", method, {"message": message | {"messageId": str(uuid.uuid4())}})
        task = result.get("task", result)
        assert {name: task["history"][0][name] for name in message} == message
        assert task["status"]["state"].lower().endswith("completed"), task["status"]
        return {"parts": [part for artifact in task["artifacts"] for part in artifact["parts"]], "contextId": task["contextId"],
                "metadata": task["metadata"].pop("echoed")}

    def a2a_legacy(self, message):
        return self.a2a(message, method="message/send")

    def a2a_remote(self, message):
        return self.a2a(message, "far")

    def tool(self, node, name, **arguments):
        result = self.rpc(node, "/mcp?agent=desk", "tools/call", {"name": name, "arguments": arguments})
        if result["isError"]:
            raise Refused(result["content"][0]["text"])
        return result["structuredContent"]

    def whole(self, excerpt):
        return excerpt["text"] + (self.whole(self.tool(self.last, "read_more", cursor=excerpt["cursor"])) if "cursor" in excerpt else "")

    def mcp_task(self, text):
        return self.whole(self.tool(self.last, "delegate", task=text, to="echo")["result"])

    def mcp_message(self, text):
        self.tool(self.first, "send_message", to="desk", text=text)
        return self.whole(self.tool(self.last, "check_inbox", wait_s=10)["messages"][0])

    def soorma(self, data):
        topic = {"topics": "business-facts", "agent_id": f"listener{next(numbers)}"}
        with self.last.get("/v1/events/stream", params=topic, stream=True) as stream:
            lines = stream.iter_lines(chunk_size=1)
            next(lines)
            poll(lambda: any(topic["agent_id"] + "/" in group["group"] for group in self.first.get("/api/groups?limit=1000").json()), 10, "the group is known")
            self.accepted(self.first.post("/v1/events/publish", {"event": {"topic": "business-facts", "type": "t", "source": "s", "data": data}}))
            return json.loads(next(line for line in lines if b'"topic"' in line)[6:])["data"]

    def aethermind(self, value):
        return self.accepted(self.first.post("/compat/aethermind/api/agents/echo/execute", {"input": value})).json()["output"]


class Echo(Agent):
    """Returns the parts of its task, or else its input, and the client's metadata."""

    def do(self, task):
        metadata = {name: value for name, value in task.get("metadata", {}).items() if name != "a2a"}
        output = {"result": None, "parts": task["parts"]} if "parts" in task else {"result": task["input"]}
        self.socket.send(json.dumps({"type": "complete", "task": task["id"], "token": task["token"], "metadata": {"echoed": metadata}} | output))


@pytest.fixture(scope="module")
def paths(tmp_path_factory):
    directory = tmp_path_factory.mktemp("trips")
    cluster = with_nats(Cluster(3, directory, profile="lan")).start()
    assert cluster[2].request("PUT", "/api/agents/echo?ack=mem:3", json={}).ok
    echo = Echo(cluster[2], "echo", None)
    card = cluster[1].get("/a2a/echo/.well-known/agent-card.json").text
    folder = Folder(directory / "agents", cluster, files={"far.a2a.json": card})
    try:
        poll(lambda: cluster[0].get("/api/agents/far").ok, 20, "the remote agent is registered")
        yield Paths(cluster)
    finally:
        folder.stop()
        echo.close()
        cluster.stop()


MESSAGES = {
    "nats": nats_messages, "nats_request": nats_messages,
    "cloudevents_binary": st.tuples(attributes, media_types, payloads),
    "cloudevents_structured": st.builds(dict.__or__, attributes, structured_data),
    "a2a": a2a_messages(parts), "a2a_legacy": a2a_messages(legacy_parts), "a2a_remote": a2a_messages(parts),
    "mcp_task": texts, "mcp_message": texts, "soorma": objects, "aethermind": values,
}
# The words with which an error may name its cause.
CAUSES = r"parts\[\d+\]|(larger than|at most) 1 MiB|a value may have at most \d+ bytes|combining marks|not JSON|(task|text): required"


@pytest.mark.parametrize("path", MESSAGES)
def test_a_message_comes_out_equal_or_is_refused_by_name(paths, path):
    outcomes = Counter()

    @settings(max_examples=EXAMPLES, deadline=None, database=None, derandomize=True, suppress_health_check=list(HealthCheck))
    @given(MESSAGES[path])
    def check(message):
        try:
            assert getattr(paths, path)(message) == message
            outcomes["equal"] += 1
        except Refused as error:
            assert re.search(CAUSES, str(error))
            outcomes["refused"] += 1

    check()
    assert outcomes["equal"] > outcomes["refused"], outcomes
