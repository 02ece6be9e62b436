"""Helpers for multi-step scenarios in which every request goes to a different node than the previous one.

Each request carries the `Hypha-Clock` of the previous response, so the next node has seen all earlier steps.
`EventObserver` checks that the resulting events are identical over Server-Sent Events and over `/ws`.
"""

import itertools
import uuid
from urllib.parse import quote

from support.cluster import Cluster, Node
from support.readers import open_reader


def unique(name: str) -> str:
    """Appends a random suffix, so that scenarios on a shared cluster do not collide."""
    return f"{name}-{uuid.uuid4().hex[:12]}"


def segment(text: str) -> str:
    """Percent-encodes a text as one path segment."""
    return quote(text, safe="")


class Scenario:
    """A client that sends its requests to the nodes in round-robin order."""

    def __init__(self, nodes: Cluster | list[Node]):
        self.nodes = itertools.cycle(nodes)
        self.clock: str | None = None
        self.reply = None
        self.at: Node | None = None

    def request(self, method: str, path: str, body=None, by: str | None = None, expect: int = 200, headers=None, **query):
        """Sends a request as the agent `by`, or else as the operator. Returns the body, parsed if it is JSON."""
        self.at = next(self.nodes)
        headers = dict(headers or {})
        if by is not None:
            headers["Hypha-Agent"] = segment(by)
        if self.clock:
            headers["Hypha-Clock"] = self.clock
        reply = self.at.request(method, path, json=body, headers=headers, params=query)
        what = f"{method} {path} by {by} with {body!r} at {self.at.name}"
        assert reply.status_code == expect, f"{what}: {reply.status_code} {reply.text!r}, expected {expect}"
        self.reply, self.clock = reply, reply.headers.get("Hypha-Clock", self.clock)
        if not reply.content:
            return None
        return reply.json() if reply.headers["Content-Type"].startswith("application/json") else reply.text

    def get(self, path: str, **more):
        return self.request("GET", path, **more)

    def post(self, path: str, body=None, **more):
        return self.request("POST", path, {} if body is None else body, **more)

    def refused(self, status: int, *words: str, method: str = "POST", path: str, body=None, by: str | None = None):
        """Asserts that a request fails with `status` and a message that contains all `words`. Returns the message."""
        response = self.request(method, path, {} if body is None and method != "GET" else body, by=by, expect=status)
        for word in words:
            assert word in response["message"], f"{method} {path}: no {word!r} in {response['message']!r}"
        return response["message"]

    # Common setup steps

    def agent(self, name: str, **manifest) -> str:
        """Registers an agent and returns its id."""
        id = unique(name)
        self.request("PUT", f"/api/agents/{segment(id)}", {"status": "active", **manifest}, by=id, expect=201)
        return id

    def chat(self, by: str, *others: str, **more) -> dict:
        """Creates a group chat."""
        return self.post("/api/chats", {"chat_type": "group", "participants": list(others), **more}, by=by, expect=201)

    def send_message(self, chat: dict, by: str, content="hi", expect: int = 201, **more) -> dict:
        message = {"message_type": "text", "content": content, **more}
        return self.post(f"/api/chats/{segment(chat['id'])}/messages", message, by=by, expect=expect)


class EventObserver:
    """Subscribes to a topic twice: over Server-Sent Events at the second node, and over `/ws` at the third."""

    def __init__(self, cluster, topic: str, agent: str | None = None, **filter):
        filter = {"topic": topic, **filter}
        self.readers = [open_reader("stream", cluster[1], filter, agent=agent),
                        open_reader("socket", cluster[2], filter, agent=agent)]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for reader in self.readers:
            reader.close()

    def expect_event(self, kind: str, **fields) -> dict:
        """Skips to the next event with this type and these data fields on both subscriptions, and returns its `data`.
        """
        received = [self._next_matching(reader, kind, fields) for reader in self.readers]
        assert received[0] == received[1], f"{received[0]} over SSE, {received[1]} over /ws"
        assert received[0]["type"] == kind and received[0]["timestamp"].endswith("Z"), received[0]
        return received[0]["data"]

    @staticmethod
    def _next_matching(reader, kind: str, fields: dict) -> dict:
        passed = []
        while True:
            try:
                event = reader.event()
            except (TimeoutError, AssertionError) as error:
                raise AssertionError(f"no {kind} with {fields}: {error!r}; heard {passed}") from None
            data = event["data"]
            if event["type"] == kind and all(data.get(key) == value for key, value in fields.items()):
                return event
            passed.append((event["type"], data))
