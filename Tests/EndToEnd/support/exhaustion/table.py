"""The cases, keyed like the probes by the section and the first column of a row of docs/reference/limits.md."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field

from support.probes.inputs import POST
from support.probes.table import Probe, Row
from support.probes.target import PATIENCE_S, Target, hypha
from support.rawsocket import Response

# The value of `--limit` in the cases that name one. A caller's share is half of it.
LIMIT = 32


class Caller:
    """The operator, or a token with the role `agent` that may also act as the agents `NAME.…`, and use all of Soorma's memory."""

    def __init__(self, t: Target, name: str, grants: tuple[str, ...] = ()):
        self.t, self.name, self.token = t, name, None
        # The container into which it writes. A way back can be to use another one.
        self.place = "shared"
        # The responses to its accepted requests.
        self.taken: list[Response] = []
        # The connections that it keeps open.
        self.wires = []
        if (t.directory / "key").exists():
            self.token = hypha("key", "show", "--token", "--key-file", t.directory / "key")
        if name != "operator":
            body = {"subject": name, "roles": ["agent"], "grants": [f"act agent {name}.>", "read memory >", "write memory >", *grants]}
            self.token = t.send(POST("/api/access/tokens", body, headers=self.headers))["token"]

    @property
    def headers(self) -> tuple[str, ...]:
        return (f"Authorization: Bearer {self.token}",) if self.token else ()

    def item(self, number: int) -> str:
        """A name that no other caller uses."""
        return f"{self.name}.{number}"

    def signed(self, request: bytes) -> bytes:
        return request.replace(b"\r\n", "\r\n".join(("", *self.headers, "")).encode(), 1)

    def attempt(self, action: bytes | Response) -> Response:
        """Sends a request, and repeats it while the caller's rate limit refuses it."""
        if isinstance(action, Response):
            return action
        deadline = time.monotonic() + PATIENCE_S
        while (response := self.t.exchange(self.signed(action))).status == 429 and time.monotonic() < deadline:
            time.sleep(0.05)
        return response

    def must(self, *requests: bytes):
        for request in requests:
            self.t.require(self.attempt(request), None)

    def pipeline(self, requests: list[bytes]) -> list[Response]:
        """Like `must`, for independent requests that fit into the socket buffers together."""
        self.t.note(requests[0])
        wire = self.t.connection.send(b"".join(map(self.signed, requests)))
        responses = [wire.response() for _ in requests]
        for at, request in enumerate(requests):
            if responses[at].status == 429:
                responses[at] = self.attempt(request)
            self.t.require(responses[at], None)
        return responses


class Steps:
    """A `take` that consists of one request from each `step(caller, number)`, so that many units can be pipelined."""

    WINDOW = 100

    def __init__(self, *steps: Callable):
        self.steps = steps

    def __call__(self, caller: Caller, number: int) -> Response:
        for step in self.steps:
            if (response := caller.attempt(step(caller, number))).status >= 300:
                break
        return response

    def fill(self, caller: Caller, count: int):
        for first in range(0, count, self.WINDOW):
            for step in self.steps:
                responses = caller.pipeline([step(caller, number) for number in range(first, min(count, first + self.WINDOW))])
            caller.taken += responses


@dataclass(frozen=True)
class Case:
    """`take(caller, number)` uses one more unit of a limit. It returns a request to send as that caller, or a response.

    The refusal has `status`, and its body contains `says`. `back(caller)` does what that text says, and may return a request too.
    `prepare(caller)` runs first for each caller, beginning with the operator. `share` is the exact number of units that the first
    caller gets, or a range. `limit` is a name for `--limit`, and `node` has options of `Probe`.

    For a large share, `take` is a `Steps`. `slow` and `alone` give the test the marks `soak` and `alone` of pytest.ini.

    If only operators can use a limit, `callers` names just the operator.
    """

    name: str
    rows: tuple[Row, ...]
    take: Callable
    says: str
    back: Callable
    share: int | range = LIMIT // 2
    status: int = 507
    prepare: Callable = lambda _: None
    grants: tuple[str, ...] = ()
    callers: tuple[str, ...] = ("first", "second", "operator")
    limit: str | None = None
    flags: tuple[str, ...] = ()
    node: dict = field(default_factory=dict)
    slow: bool = False
    alone: bool = False

    @property
    def probe(self) -> Probe:
        flags = self.flags + (("--limit", f"{self.limit}={LIMIT}") if self.limit else ())
        return Probe(self.take, self.rows, flags=flags, **self.node)


CASES: list[Case] = []
EXEMPT: dict[Row, str] = {}


class Section:
    """A section of the page. Call it with the name of a case, the rows that it covers, and the other fields of `Case`."""

    def __init__(self, title: str):
        self.title = title

    def __call__(self, name: str, *rows: str, **fields):
        CASES.append(Case(name, tuple((self.title, row) for row in rows), **fields))

    def count(self, limit: str, *rows: str, **fields):
        """A case for a limit that `--limit` sets."""
        self(limit, *rows, limit=limit, **fields)

    def exempt(self, reason: str, *rows: str):
        EXEMPT.update({(self.title, row): reason for row in rows})


def move(caller: Caller):
    """The way back of using another container."""
    caller.place = "other"
