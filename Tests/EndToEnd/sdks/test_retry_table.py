"""Runs the Python, JavaScript and Swift clients against every row of the table in docs/reference/retries.md.

No real node gives each error on demand, so two scripted servers stand in. The command line represents the Swift client.
"""

import contextlib
import http.server
import json
import re
import runpy
import threading
import time
from dataclasses import dataclass, field

import pytest
from hypha_cluster import Client, HyphaError

from support.cluster import LOOPBACK, ROOT, free_ports
from support.commands import hypha

GENERATOR = runpy.run_path(str(ROOT / "Clients/generate_retry_tables.py"))
RULES = GENERATOR["rules"]()
STATUSES = {code: int(status) for status, code in re.findall(r"^\| (\d{3}) \| `(\w+)` \|", (ROOT / "docs/reference/api.md").read_text(), re.M)}
#: The status and the body for each error. Codes without a row of their own test the last row.
ERRORS = {code: (status, {"code": code, "message": "m"}) for code, status in STATUSES.items()} | {
    "larger_than_rate_limit": (429, {"code": "rate_limited", "reason": "larger_than_rate_limit", "cause": "c", "message": "m"}),
    "any other error": (418, {"code": "of_a_later_release", "message": "m"}),
    "no connection": None,
    "no response": None,
} | {name: (int(name[5:]), "from a proxy") for name in RULES if name.startswith("HTTP ")}
#: Python validates the response to `publish`.
EVENT = {"id": "e", "topic": "t", "type": "t", "source": "ada", "timestamp": "2026-01-01T00:00:00Z"}


@dataclass
class Trial:
    """One call. Its first request gets the error, and so does any that ignores `Retry-After`."""

    error: str
    idempotent: bool
    #: The index of each request's server.
    requests: list[int] = field(default_factory=list)
    keys: set = field(default_factory=set)
    limited_until: float = 0
    has_refetched: bool = False

    def expected(self) -> tuple[list[int], bool]:
        """The servers that receive a request, and whether the call succeeds."""
        rule = RULES.get(self.error, RULES["any other error"])
        first = [] if self.error == "no connection" else [0]
        if rule.wait == "never" or (rule.may_have_run and not self.idempotent):
            return first, False
        return [*first, 1 if rule.changes_node else 0], True


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        """Refuses Python's WebSocket, so that it uses HTTP."""
        self.respond(404, {})

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        trial = self.server.trials[int(re.search(r"trial(\d+)", self.path + body.decode())[1])]
        # `fetch` itself repeats a request once after 421, as the Fetch standard prescribes.
        if trial.error == "misdirected" and self.headers.get("Sec-Fetch-Mode") and not trial.has_refetched:
            trial.has_refetched = True
            return self.respond(*ERRORS[trial.error])
        trial.requests.append(self.server.index)
        trial.keys.add(self.headers.get("Idempotency-Key") or json.loads(body or "{}").get("id"))
        if len(trial.requests) == 1 and trial.error == "rate_limited":
            trial.limited_until = time.monotonic() + 0.9
        if trial.error == "no connection" or (len(trial.requests) > 1 and time.monotonic() >= trial.limited_until):
            self.respond(200, EVENT)
        elif trial.error != "no response":
            self.respond(*ERRORS[trial.error])

    def respond(self, status: int, body):
        content = (body if isinstance(body, str) else json.dumps(body)).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.send_header("Retry-After", "1")
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def server(index: int, trials: list[Trial]):
    with http.server.ThreadingHTTPServer((LOOPBACK, 0), Handler) as running:
        running.index, running.trials = index, trials
        threading.Thread(target=running.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"http://{LOOPBACK}:{running.server_port}"
        finally:
            running.shutdown()


def in_python(calls: list[dict], _) -> list[bool]:
    def succeeds(name: str, nodes: list[str], idempotent: bool) -> bool:
        with Client(nodes, agent="ada") as client, contextlib.suppress(HyphaError):
            client.publish(name, "t") if idempotent else client.request("POST", f"/api/executions/{name}/retry")
            return True
        return False

    return [succeeds(**call) for call in calls]


def in_javascript(calls: list[dict], javascript) -> list[bool]:
    return json.loads(javascript([], """
        const results = [];
        for (const { name, nodes, idempotent } of given.calls) {
          const client = connect("ada", nodes);
          const call = idempotent ? client.publish(name, "t") : client.request("POST", `/api/executions/${name}/retry`);
          results.push(await call.then(() => true, () => false));
        }
        console.log(JSON.stringify(results));
    """, calls=calls))


def in_swift(calls: list[dict], _) -> list[bool]:
    def succeeds(name: str, nodes: list[str], idempotent: bool) -> bool:
        command = ("event", "publish", name, "t", "--agent", "ada") if idempotent else ("execution", "retry", name)
        return hypha(*command, "--json", HYPHA_NODES=",".join(nodes)).returncode == 0

    return [succeeds(**call) for call in calls]


@pytest.mark.parametrize("run", [in_python, in_javascript, in_swift])
def test_every_client_follows_every_row(run, javascript):
    assert set(RULES) <= set(ERRORS), "the table names an error that does not exist"
    trials = [Trial(error, idempotent) for error in ERRORS for idempotent in (True, False)]
    closed = f"http://{LOOPBACK}:{free_ports(1)}"
    with server(0, trials) as first, server(1, trials) as second:
        calls = [{"name": f"trial{number}", "nodes": [closed if trial.error == "no connection" else first, second], "idempotent": trial.idempotent}
                 for number, trial in enumerate(trials)]
        results = run(calls, javascript)
    observed = {(it.error, it.idempotent): (it.requests, result) for it, result in zip(trials, results, strict=True)}
    assert observed == {(it.error, it.idempotent): it.expected() for it in trials}
    for trial in trials:
        assert not trial.idempotent or (len(trial.keys) == 1 and None not in trial.keys), f"{trial}: all tries have the same id"


def test_the_clients_have_the_table_of_the_documentation():
    for path, text in GENERATOR["files"]().items():
        assert path.read_text() == text, "run Clients/generate_retry_tables.py"


def test_an_error_that_a_status_would_retry_has_its_own_row():
    assert [code for code, status in STATUSES.items() if f"HTTP {status}" in RULES and code not in RULES] == []
