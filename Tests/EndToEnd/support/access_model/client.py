"""Carries out the operations of one round, and records the bytes that each of them sent and received."""

import json
from urllib.parse import urlencode

from support import schemas
from support.rawsocket import Response

from .connections import HTTP, NATS, Connection, Endpoint, WebSocket, bearer, http_request
from .inputs import Inputs, Request
from .markers import Attempt, Markers
from .operator import Operator


class Client:
    """Sends each request to a random node, as the caller of the current attempt.

    Streams, WebSockets and NATS connections stay open until `finish`, so they also receive secrets that are planted
    later. All callers share the HTTP connections: an identity must not pass from one request to the next.
    """

    def __init__(self, operator: Operator, markers: Markers, draw: Inputs):
        self.operator, self.markers, self.draw = operator, markers, draw
        self.attempts: list[Attempt] = []
        self.idle: dict[Endpoint, HTTP] = {}
        self.open: list[tuple[Attempt, Connection]] = []

    @property
    def attempt(self) -> Attempt:
        return self.attempts[-1]

    @property
    def token(self) -> str | None:
        return self.attempt.caller.token

    def begin(self, attempt: Attempt):
        self.attempts.append(attempt)
        self.draw.mark = lambda: self.markers.write(attempt)

    def endpoint(self) -> Endpoint:
        return self.draw.pick(*self.operator.endpoints)

    def http(self, request: Request, authorized: bool = True) -> Response:
        endpoint = self.endpoint()
        connection = self.idle.pop(endpoint, None) or HTTP(endpoint)
        target = f"{request.path}?{urlencode(request.query)}" if request.query else request.path
        self.attempt.sent += f"{request.method} {target} {request.headers or ''} {describe(request.body)}\n"
        headers = (request.headers or {}) | bearer(self.token if authorized else None)
        response = connection.exchange(http_request(request.method, target, request.body, headers=headers))
        schemas.check(request.method, target, response.status, response.headers.get("content-type"), response.body)
        if connection.is_reusable:
            self.attempt.received += connection.received
            connection.received.clear()
            self.idle[endpoint] = connection
        else:
            self.open.append((self.attempt, connection))
        return response

    def websocket(self, *commands: dict, agent: str | None = None, path: str = "/ws") -> WebSocket:
        """Sends the commands on a new connection, often in the same packet as the upgrade request."""
        endpoint = self.endpoint()
        connection = WebSocket(endpoint)
        self.open.append((self.attempt, connection))
        query, token = {"agent": agent} if agent else {}, self.token
        if token and self.draw.chance(0.2):
            query, token = query | {"apiKey": token}, None
        is_eager = not self.attempt.caller.is_valid or self.draw.chance(0.5)
        self.attempt.sent += f"{path} agent={agent} with_upgrade={is_eager} {describe(commands)}\n"
        if is_eager:
            self.operator.keep_disk_busy(endpoint)
        if connection.upgrade(token, query, commands if is_eager else (), path):
            if not connection.perform(*(() if is_eager else commands)):
                # A closing session must ignore these.
                connection.perform(*commands)
        return connection

    def nats(self, *commands: str) -> NATS:
        """Sends the commands on a new connection, in the same packet as CONNECT."""
        endpoint = self.endpoint()
        connection = NATS(endpoint)
        self.open.append((self.attempt, connection))
        self.attempt.sent += f"NATS {''.join(commands)!r}\n"
        self.operator.keep_disk_busy(endpoint)
        connection.perform(NATS.connect(self.token, self.draw.actor()), *commands)
        return connection

    def publish_on_open_connections(self):
        """Publishes an event on every WebSocket and NATS connection that earlier attempts opened."""
        for _, connection in self.open:
            event = self.draw.event(topic=self.draw.name(), source=self.draw.names.me)
            if isinstance(connection, WebSocket):
                connection.send(WebSocket.frames([{"type": "publish", "event": event}]))
            elif isinstance(connection, NATS):
                connection.send(NATS.publish(event["topic"], event["data"]))

    def drain(self):
        for _, connection in self.open:
            connection.drain()

    def finish(self):
        """Closes all connections, and adds the bytes that they received to their attempts."""
        self.drain()
        for attempt, connection in self.open:
            attempt.received += connection.received
            connection.close()
        for connection in self.idle.values():
            connection.close()


def describe(body) -> str:
    return "" if body is None else body.decode() if isinstance(body, bytes) else json.dumps(body)
