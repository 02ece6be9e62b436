"""A client for `/ws`."""

import json

from websockets.sync.client import connect


class Client:
    """A WebSocket client with a timeout on every read."""

    def __init__(self, node):
        self.context = connect(node.ws_url, compression=None, proxy=None, max_size=None)
        self.socket = self.context.__enter__()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.context.__exit__(*error)

    def send(self, message):
        self.socket.send(message if isinstance(message, str) else json.dumps(message))

    def read(self) -> dict:
        return json.loads(self.socket.recv(timeout=10))

    def next(self, kind: str) -> dict:
        """Skips to the next message of a type."""
        while (message := self.read())["type"] != kind:
            pass
        return message

    def until_pong(self) -> list[dict]:
        """Sends a ping and returns all messages before the pong."""
        self.send({"type": "ping"})
        found = []
        while (message := self.read())["type"] != "pong":
            found.append(message)
        return found

    def drain(self) -> list[dict]:
        """The events that the node has sent so far."""
        return [message["data"] for message in self.until_pong() if message["type"] == "event"]

    def subscribe(self, **filters):
        self.send({"type": "subscribe", "filter": filters})
        self.drain()

    def unsubscribe(self, **filters):
        self.send({"type": "unsubscribe", "filter": filters})
        self.drain()
