"""The record of a run: the clients' operations and the injected faults. It is all that the checker knows about the run."""

import collections
import json
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from support.cluster import Node
from support.rawsocket import Wire, request

# Values of `Operation.status` for requests without a response.
NOT_SENT, NO_RESPONSE = 0, -1
# Three times the nodes' --ack-timeout.
TIMEOUT_S = 6


@dataclass(slots=True)
class Operation:
    """A request and its response, or an item that a client has received. Times are seconds since the run began."""

    kind: str
    key: Any
    value: Any
    node: str
    start: float
    end: float
    status: int = 200
    body: Any = None

    @property
    def is_ok(self) -> bool:
        return 200 <= self.status < 300

    @property
    def is_indeterminate(self) -> bool:
        """Whether the request may have taken effect although it did not succeed."""
        if self.status == 503:
            # A node that is joining or catching up has not executed the request.
            return self.body["code"] != "catching_up"
        return self.status in (NO_RESPONSE, 504)


@dataclass(frozen=True)
class Fault:
    kind: str
    nodes: tuple[str, ...]
    at: float
    days: int = 0


@dataclass(frozen=True)
class Isolation:
    """A period in which these nodes could not reach a majority."""

    nodes: tuple[str, ...]
    start: float
    end: float


def exchange(node: Node, method: str, path: str, body=None) -> tuple[int, Any]:
    """Returns the status and the JSON of a response. A new connection shows whether the request was sent at all."""
    try:
        wire = Wire(node.host, node.http, TIMEOUT_S)
    except OSError:
        return NOT_SENT, None
    with wire:
        try:
            response = wire.send(request(method, path, b"" if body is None else json.dumps(body).encode())).response()
        except (OSError, AssertionError):
            return NO_RESPONSE, None
    return response.status, json.loads(response.body) if response.body else None


class History:
    """Any thread may append to it."""

    def __init__(self):
        self.began = time.monotonic()
        self.operations: list[Operation] = []
        self.faults: list[Fault] = []
        self.isolations: list[Isolation] = []

    def now(self) -> float:
        return time.monotonic() - self.began

    def request(self, kind: str, key, value, node: Node, method: str, path: str, body=None) -> Operation:
        start = self.now()
        status, response = exchange(node, method, path, body)
        operation = Operation(kind, key, value, node.name, start, self.now(), status, response)
        self.operations.append(operation)
        return operation

    def observe(self, kind: str, key, value, node: Node, start: float | None = None):
        """Records an item that a client has received, in response to a request that it sent at `start`."""
        now = self.now()
        self.operations.append(Operation(kind, key, value, node.name, now if start is None else start, now))

    def inject(self, kind: str, nodes=(), days: int = 0):
        fault = Fault(kind, tuple(node.name for node in nodes), self.now(), days)
        self.faults.append(fault)
        print(f"{fault.at:6.1f}", kind, *fault.nodes, *([f"{days:+} days"] if days else []), flush=True)

    def all(self, kind: str) -> list[Operation]:
        return [operation for operation in self.operations if operation.kind == kind]

    def succeeded(self, kind: str) -> list[Operation]:
        return [operation for operation in self.all(kind) if operation.is_ok]

    def by_key(self, kind: str) -> dict[Any, list[Operation]]:
        found = collections.defaultdict(list)
        for operation in self.all(kind):
            found[operation.key].append(operation)
        return dict(found)

    def keys(self, kind: str) -> set:
        """The keys of the successful operations."""
        return {operation.key for operation in self.succeeded(kind)}

    def has_fault(self, *kinds: str) -> bool:
        return any(fault.kind in kinds for fault in self.faults)

    def days_since(self, start: float) -> int:
        """The most days that a node may have seen pass since this time."""
        wrong_clocks = {fault.days for fault in self.faults if fault.kind == "wrong-clock"}
        jumps = sum(fault.days for fault in self.faults if fault.kind == "jump" and fault.at > start)
        return jumps + 2 * max(map(abs, wrong_clocks), default=0)

    def write(self, path: Path):
        with open(path, "w") as file:
            file.writelines(f"{repr(item)[:1_500]}\n" for item in [*self.faults, *self.isolations, *self.operations])
