"""Creates dead letters on a cluster that requires a token."""

import contextlib
import json
import uuid

from websockets.sync.client import connect

from support.cluster import poll


def operator(node) -> dict[str, str]:
    return dict(node.session.headers)


def secret() -> str:
    return uuid.uuid4().hex


class Socket:
    """A connection to /ws that keeps the messages that arrive between responses."""

    def __init__(self, socket):
        self.socket, self.received = socket, []

    def send(self, **command):
        self.socket.send(json.dumps(command))

    def command(self, **command) -> dict:
        ref = secret()
        self.send(**command, ref=ref)
        return self.wait(lambda message: message.get("ref") == ref)

    def wait(self, matches) -> dict:
        while not (found := [message for message in self.received if matches(message)]):
            self.received.append(json.loads(self.socket.recv(timeout=10)))
        return found[0]

    def text(self) -> str:
        """All messages that the node has sent so far."""
        self.command(type="ping")
        return json.dumps(self.received)


@contextlib.contextmanager
def socket(node, headers):
    with connect(node.ws_url, additional_headers=headers, proxy=None) as connection:
        yield Socket(connection)


def dead_letter(node, wanted: dict, publish, topic: str | None = None) -> dict:
    """Rejects the event that `publish` causes in a new group with the filter `wanted`, and returns its dead letter."""
    group = secret()
    topic = topic or f"hypha.dead_letters.{group}"
    with socket(node, operator(node)) as consumer:
        joined = consumer.command(type="subscribe", group=group, filter=wanted, max_attempts=1, dead_letter_topic=topic)
        assert joined["type"] == "subscribed", joined
        publish()
        event = consumer.wait(lambda message: message["type"] == "event")["data"]
        consumer.command(type="nack", group=group, id=event["id"])
    letters = poll(lambda: [letter for letter in node.get(f"/api/events/topic/{topic}").json()
                            if letter["correlation_id"] == event["id"]], 10, "the dead letter")
    node.request("DELETE", f"/api/groups/{group}")
    return letters[0]


def bus_letter(node, topic: str, data: str, letters: str | None = None) -> dict:
    event = {"topic": topic, "type": "t", "source": "ada", "data": data}
    return dead_letter(node, {"topic": topic}, lambda: node.emit(event), letters)
