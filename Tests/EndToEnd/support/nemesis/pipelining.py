"""Clients that pipeline the writes of several routes over TLS, with a token. The checker treats them like any other."""

import contextlib

from support.callers import NETWORK_HOST, tls_context
from support.events import bus, message
from support.nemesis.clients import Client, new_id
from support.nemesis.history import NO_RESPONSE, TIMEOUT_S, Operation
from support.power_cuts import pipelined_commands, pipelined_requests
from support.rawsocket import WebSocketWire, Wire

WINDOW = 8


def write(kind: str, id: str) -> tuple[str, str, dict]:
    path, body = {
        "publish": ("/api/events", bus("jobs", id=id)),
        "send": ("/api/bus/messages", message("ada", "bob", id, id=id)),
        "pay": ("/api/accounts/bank/transfers", {"id": id, "to": "shop", "amount": 1, "note": id}),
    }[kind]
    return "POST", f"{path}?ack=majority", body


def pipelining_clients(token: str) -> list:
    """Rows like those of `PRODUCERS`."""

    def over_http(client: Client):
        node, history = client.node(), client.history
        writes = [(client.rng.choice(["publish", "publish", "send", "pay"]), new_id()) for _ in range(WINDOW)]
        start = history.now()
        with contextlib.suppress(OSError), Wire(NETWORK_HOST, node.http, TIMEOUT_S, tls=tls_context()) as wire:
            responses = pipelined_requests(wire, token, [write(*item) for item in writes])
            for kind, id in writes:
                status, body = next(responses, (NO_RESPONSE, None))
                history.operations.append(Operation(kind, id, "pipelined", node.name, start, history.now(), status, body))

    def over_websocket(client: Client):
        node, history, ids = client.node(), client.history, [new_id() for _ in range(WINDOW)]
        start, headers = history.now(), (f"Authorization: Bearer {token}",)
        with (contextlib.suppress(OSError, AssertionError),
              WebSocketWire(NETWORK_HOST, node.http, headers=headers, seconds=TIMEOUT_S, tls=tls_context()) as wire):
            responses = dict(pipelined_commands(wire, [{"type": "publish", "ack": "majority", "event": bus("jobs", id=id)} for id in ids]))
            for index, id in enumerate(ids):
                # After an error, too, the event may or may not exist.
                status = 201 if responses.get(index, {}).get("type") == "published" else NO_RESPONSE
                history.operations.append(Operation("publish", id, "websocket", node.name, start, history.now(), status))

    return [(over_http, 0.5, "ada"), (over_websocket, 0.5, "ada")]
