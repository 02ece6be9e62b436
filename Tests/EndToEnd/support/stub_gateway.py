"""A gateway's side of the binary protocol on /ws (docs/internals/models.md), for tests that need no `hypha llm`."""

import json
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress

from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

OFFER, BODY, START, CANCEL, LIST_MODELS, ANNOUNCE, STATUS, ESTIMATE, KEEP_ALIVE, HEAD, DATA, END = range(1, 13)


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def frame(kind: int, value, attempt: int = 0) -> bytes:
    payload = json.dumps(value).encode()
    return bytes([kind]) + varint(attempt) + varint(len(payload)) + payload


def announcement(*models: str, name: str = "stub", **more) -> bytes:
    """Each model is routed to the model of the same name at the provider `p`."""
    return frame(ANNOUNCE, {"name": name, "models": {model: [{"provider": "p", "model": model}] for model in models}, **more})


def frames(message: bytes) -> Iterator[tuple[int, int, bytes]]:
    """The type, the attempt and the payload of each frame."""
    at = 0

    def number() -> int:
        nonlocal at
        byte, at = message[at], at + 1
        return byte if byte < 128 else byte & 127 | number() << 7

    while at < len(message):
        kind, attempt, size = number(), number(), number()
        yield kind, attempt, message[at:at + size]
        at += size


class StubGateway:
    """Serves every model at one node with `respond(model, request body)`. Unlike `hypha llm`, it is not an agent."""

    def __init__(self, node, respond: Callable[[str, bytes], dict]):
        self.respond = respond
        self.socket = connect(node.ws_url, additional_headers=dict(node.session.headers), proxy=None)
        self.socket.send(announcement("*"))
        while isinstance(self.socket.recv(timeout=10), str):
            pass
        self.thread = threading.Thread(target=self.serve, daemon=True)
        self.thread.start()

    def serve(self):
        offers, bodies = {}, defaultdict(bytes)
        with suppress(ConnectionClosed):
            while True:
                message = b""
                with suppress(TimeoutError):
                    message = self.socket.recv(timeout=0.5)
                output = frame(STATUS, {})
                for kind, attempt, payload in frames(message) if isinstance(message, bytes) else ():
                    if kind == OFFER:
                        offers[attempt] = json.loads(payload)
                    elif kind == BODY:
                        bodies[attempt] += payload
                        if len(bodies[attempt]) == offers[attempt]["bytes"]:
                            output += frame(ESTIMATE, {"input": 1}, attempt)
                    elif kind == START:
                        response = self.respond(offers.pop(attempt)["model"], bodies.pop(attempt))
                        output += frame(HEAD, {}, attempt) + frame(DATA, response, attempt)
                        output += frame(END, {"usage": {"prompt_tokens": 1}}, attempt)
                    elif kind == LIST_MODELS:
                        output += announcement("*", listed=[])
                self.socket.send(output)

    def close(self):
        self.socket.close()
        self.thread.join()
