"""Real nodes for tests. With pytest, use the fixtures `hypha_node` and `hypha_cluster`."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import http.server
import json
import math
import os
import random
import shutil
import socket
import subprocess
import sysconfig
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Generic, TypeVar

import httpx

from ._agent import Agent
from ._definition import Definition, Target
from ._loop import block
from ._sync import Client
from ._task import Task
from ._testing.clock import Clock
from ._testing.controlled import ControlledRun
from ._testing.crashes import Crash, Crashes, Moment
from ._testing.replay import Recording, Replay, ReplayFailed, replay
from ._values import Duration, seconds
from ._worker import Worker
from .errors import ExecutionFailed, HyphaError
from .models import Approval

__all__ = [
    "Crash",
    "LocalCluster",
    "Node",
    "Recording",
    "Replay",
    "ReplayFailed",
    "Stub",
    "eventually",
    "find_binary",
    "model_server",
    "replay",
    "serving",
]

In = TypeVar("In")
Out = TypeVar("Out")
T = TypeVar("T")

_DEFAULT_TIMEOUT = 30.0


def find_binary() -> str:
    """The `hypha` binary: that in HYPHA_BIN, that of the platform wheel, or that in PATH."""
    search = os.pathsep.join([sysconfig.get_path("scripts"), os.environ.get("PATH", "")])
    if found := os.environ.get("HYPHA_BIN") or shutil.which("hypha", path=search):
        return found
    raise FileNotFoundError("the hypha binary was not found; install the wheel for Linux, or set HYPHA_BIN")


def eventually(condition: Callable[[], T | None], description: str, timeout: float = _DEFAULT_TIMEOUT) -> T:
    """Polls until `condition` returns a true value, and returns that. Errors of the cluster count as false."""
    deadline, problem = time.monotonic() + timeout, ""
    while time.monotonic() < deadline:
        try:
            if value := condition():
                return value
        except HyphaError as error:
            problem = f": {error}"
        time.sleep(0.02)
    raise TimeoutError(f"waited {timeout:g} seconds until {description}{problem}")


def serving(*definitions: Definition[Any, Any], client: Client) -> contextlib.AbstractContextManager[Worker]:
    """Runs a worker in a thread, for any cluster. It takes tasks when the `with` block begins."""
    return _running(Worker(*definitions, client=client))


@contextlib.contextmanager
def _running(worker: Worker) -> Iterator[Worker]:
    started, errors = threading.Event(), list[Exception]()

    async def main() -> None:
        ready = asyncio.ensure_future(worker.ready())
        ready.add_done_callback(lambda _: started.set())
        try:
            await worker.serve()
        except Exception as error:
            errors.append(error)
        ready.cancel()

    thread = threading.Thread(target=lambda: asyncio.run(main()), daemon=True)
    thread.start()
    try:
        if not started.wait(_DEFAULT_TIMEOUT) or errors:
            raise errors[0] if errors else TimeoutError("the worker has not connected")
        yield worker
    finally:
        worker.stop(drain=False)
        thread.join(_DEFAULT_TIMEOUT)


def model_server(respond: Callable[[dict[str, Any]], str], port: int = 0) -> http.server.ThreadingHTTPServer:
    """A stand-in for a provider of OpenAI's chat completions on this machine. `respond` turns a request into a text.

    Each response counts as 10 prompt tokens and 10 completion tokens.
    """

    class Provider(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            is_stream = request.get("stream")
            message = {"delta" if is_stream else "message": {"role": "assistant", "content": respond(request)}}
            body = {
                "id": "stub",
                "object": "chat.completion.chunk" if is_stream else "chat.completion",
                "created": 0,
                "model": request["model"],
                "choices": [{"index": 0, "finish_reason": "stop"} | message],
                "usage": {"prompt_tokens": 10, "completion_tokens": 10, "total_tokens": 20},
            }
            content = (f"data: {json.dumps(body)}\n\ndata: [DONE]\n\n" if is_stream else json.dumps(body)).encode()
            self.send_response(200)
            self.send_header("Content-Type", "text/event-stream" if is_stream else "application/json")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *_: Any) -> None:
            pass

    return http.server.ThreadingHTTPServer(("127.0.0.1", port), Provider)


_ports: set[int] = set()


def _free_port() -> int:
    """A port below the ephemeral range, so that no outgoing connection takes it while its node restarts."""
    while True:
        port = random.SystemRandom().randrange(10_000, 20_000)
        with contextlib.suppress(OSError), socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
            if port not in _ports:
                _ports.add(port)
                return port


def _start(arguments: Sequence[str], log: Path) -> subprocess.Popen[bytes]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("HYPHA_")}
    with log.open("ab") as output:
        command = [find_binary(), *arguments]
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=output, env=environment)


def _kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()
    if process.stdin is not None:
        with contextlib.suppress(OSError):
            process.stdin.close()


class Node:
    """One process with a data directory. It exits with the test process."""

    def __init__(self, cluster: LocalCluster, name: str) -> None:
        self._cluster, self.name = cluster, name
        self.url, self._gossip = f"http://127.0.0.1:{_free_port()}", f"127.0.0.1:{_free_port()}"
        self.log = cluster.directory / f"{name}.log"
        self._process: subprocess.Popen[bytes] | None = None
        self._unreachable: list[Node] = []

    @property
    def is_running(self) -> bool:
        return self._process is not None

    def client(self, agent: str | None = None, *, retry_timeout: float = _DEFAULT_TIMEOUT) -> Client:
        """A client that uses only this node."""
        return self._cluster._client([self], agent, retry_timeout)

    def kill(self) -> None:
        """Ends the node with SIGKILL."""
        process, self._process = self._process, None
        if process is not None:
            _kill(process)

    def restart(self) -> None:
        """Starts the node again with its data, and waits until it has rejoined."""
        self.kill()
        self._launch()
        self._cluster._settle()

    def _launch(self) -> None:
        peers = ",".join(node._gossip for node in self._cluster.nodes if node is not self)
        arguments = ["serve", "--name", self.name, "--http", self.url.removeprefix("http://"), "--gossip", self._gossip]
        arguments += ["--data", str(self._cluster.directory / self.name), "--profile", "fast", "--obey-stdin"]
        self._process = _start([*arguments, *(["--join", peers] if peers else []), *self._cluster._flags], self.log)
        self._cut_off(self._unreachable)

    def _cut_off(self, others: list[Node]) -> None:
        self._unreachable = others
        if self._process is not None and self._process.stdin is not None:
            with contextlib.suppress(BrokenPipeError):
                self._process.stdin.write(f"cut-off {' '.join(node._gossip for node in others)}\n".encode())
                self._process.stdin.flush()

    def _has_gateway(self) -> bool:
        # The URL has no TLS, and loading the certificate authorities would take 0.1 s for each request.
        metrics = httpx.get(f"{self.url}/metrics", trust_env=False, verify=False).text.splitlines()
        return any(line.startswith("hypha_model_gateways") and float(line.split()[-1]) > 0 for line in metrics)

    def _wait_for_peers(self) -> None:
        expected = sum(node.is_running and node not in self._unreachable for node in self._cluster.nodes)

        def is_ready() -> bool:
            if self._process is not None and self._process.poll() is not None:
                raise RuntimeError(f"{self.name} has exited:\n{self.log.read_text()[-2000:]}")
            client.request("GET", "/health")
            return bool(client.request("GET", "/api/cluster")["reachable"] == expected)

        with Client(self.url, token="", retry_timeout=0) as client:
            eventually(is_ready, f"{self.name} reaches {expected} nodes")


@dataclass
class Stub(Generic[In]):
    #: The input of each attempt, in order.
    inputs: list[In] = field(default_factory=list)


class LocalCluster:
    """Nodes on free ports of this machine, with workers in this process. Use it as a context manager.

    Args:
        directory: Holds the nodes' data and logs.
        flags: Further flags for `hypha serve`.
    """

    def __init__(self, directory: Path, size: int = 3, flags: Sequence[str] = ()) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory, self._flags = directory, flags
        self._cleanup = contextlib.ExitStack()
        self._served: set[str] = set()
        self._model: tuple[str | Callable[[list[dict[str, Any]]], str], Stub[dict[str, Any]]] | None = None
        self.nodes = [Node(self, f"node-{number + 1}") for number in range(size)]
        #: A client that fails over between all nodes.
        self.client = self._client(self.nodes, None, _DEFAULT_TIMEOUT)
        self._clock, self._crashes = Clock(self.client._async), Crashes()

    def __enter__(self) -> LocalCluster:
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self._cleanup.close)
            for node in self.nodes:
                self._cleanup.callback(node.kill)
                node._launch()
            self._settle()
            on_failure.pop_all()
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        with self._cleanup:
            block(self._clock.close())
        if error_type is None:
            self._crashes.verify()

    @property
    def urls(self) -> list[str]:
        return [node.url for node in self.nodes]

    def _client(self, nodes: Sequence[Node], agent: str | None, retry_timeout: float) -> Client:
        urls = [node.url for node in nodes]
        return self._cleanup.enter_context(Client(urls, agent=agent, token="", retry_timeout=retry_timeout))

    def client_as(self, agent: str) -> Client:
        """A client that acts as an agent or a person."""
        return self._client(self.nodes, agent, _DEFAULT_TIMEOUT)

    def _settle(self) -> None:
        for node in self.nodes:
            if node.is_running:
                node._wait_for_peers()

    def partition(self, *sides: Sequence[Node]) -> None:
        """Cuts the links between groups of nodes, and waits until they notice. Unlisted nodes form one more side."""
        for node in self.nodes:
            own = [node in side for side in sides]
            node._cut_off([other for other in self.nodes if [other in side for side in sides] != own])
        self._settle()

    def heal(self) -> None:
        """Ends a partition, and waits until the nodes reach each other."""
        self.partition()

    def serve(self, *definitions: Definition[Any, Any], at: Node | None = None) -> Worker:
        """Runs agents and workflows until the test ends, or until the worker's `stop`. With `at`, only at that node."""
        client = self._client([at] if at else self.nodes, None, _DEFAULT_TIMEOUT)
        worker = Worker(*definitions, client=client)
        worker._create_run = functools.partial(ControlledRun, self._clock, self._crashes)
        self._cleanup.enter_context(_running(worker))
        self._served.update(definition.name for definition in definitions)
        return worker

    def skip_time(self, duration: Duration = math.inf) -> None:
        """Lets the functions of `serve` skip this much more time; by default any amount. It returns at once.

        Whenever all of them wait, their clock jumps to the next sleep, timeout of a wait, or delay. The first call has to
        come before a function waits, so use `skip_time(0)` there if time should pass only later.
        """
        if not seconds(duration) >= 0:
            raise ValueError(f"duration: expected at least 0, found {duration}")
        block(self._clock.allow(seconds(duration)))

    def crash(self, *, before: str | None = None, before_record: str | None = None, after: str | None = None) -> Crash:
        """Crashes the next function of `serve` that reaches an operation, such as `pay` or `pay#2`. It is then replayed.

        The test fails if the crash never happens. Give one of the three arguments.

        Args:
            before: The step, call or wait has not begun.
            before_record: The step has had its effect, but its outcome is lost, so it runs again.
            after: The outcome is recorded, and the function has not received it.
        """
        points: dict[Moment, str | None] = {"before": before, "before_record": before_record, "after": after}
        given = [(moment, name) for moment, name in points.items() if name is not None]
        if len(given) != 1 or not isinstance(given[0][1], str):
            raise TypeError("crash() takes the name of an operation as exactly one of before, before_record and after")
        return self._crashes.plan(*given[0])

    def replay(self, function: Definition[Any, Out], id: str) -> Replay[Out]:
        """Applies `replay` to an execution or a task of this cluster."""
        return replay(function, Recording.fetch(self.client, id))

    def stub(self, target: Target[In, Out] | str, result: Out | BaseException | Callable[[In], Out]) -> Stub[In]:
        """Runs a replacement for an agent. It returns `result`, raises it, or calls it with the input."""
        target = Target("agent_id", target) if isinstance(target, str) else target
        if target.name in self._served:
            raise ValueError(f"{target.name} is already served, and would share its tasks with the stub")
        stub = Stub[In]()

        def replacement(value: Any, task: Task) -> Any:
            stub.inputs.append(input := target._input(value) if isinstance(target, Definition) else value)
            outcome = result(input) if callable(result) else result
            if isinstance(outcome, BaseException):
                raise outcome
            return outcome

        capabilities = target.capabilities if isinstance(target, Definition) else [target.name]
        self.serve(Agent(replacement, name=target.name, capabilities=capabilities))
        if target._kind == "workflow":
            self.client.define_workflow(target.name, [{"id": "run", "agent_id": target.name, "input": "{{input}}"}])
        return stub

    def stub_model(self, reply: str | Callable[[list[dict[str, Any]]], str]) -> Stub[dict[str, Any]]:
        """Starts a real gateway whose models all return `reply`, or the result of calling it with the messages.

        The stub lists the requests. A further call replaces the reply.
        """
        has_gateway, self._model = self._model is not None, (reply, Stub())
        if has_gateway:
            return self._model[1]

        def respond(request: dict[str, Any]) -> str:
            assert self._model is not None
            reply, stub = self._model
            stub.inputs.append(request)
            return reply if isinstance(reply, str) else reply(request["messages"])

        server = self._cleanup.enter_context(model_server(respond))
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        self._cleanup.callback(server.shutdown)
        configuration = self.directory / "llm.json"
        provider = {"url": f"http://127.0.0.1:{server.server_port}/v1"}
        configuration.write_text(json.dumps({"providers": {"stub": provider}, "models": {"*": ["stub/*"]}}))
        arguments = ["--config", str(configuration), "--node", ",".join(self.urls)]
        arguments += ["--http", f"127.0.0.1:{_free_port()}"]
        self._cleanup.callback(_kill, _start(["llm", *arguments], self.directory / "llm.log"))
        for node in self.nodes:
            if node.is_running:
                eventually(node._has_gateway, f"the gateway has connected to {node.name}")
        return self._model[1]

    def wait_for_approval(self, execution: str) -> Approval:
        """Waits until an execution asks for an approval. Raises if it ends first."""
        found: list[Approval] = []

        def has_news() -> bool:
            found.extend(self.client.approvals(execution))
            return bool(found) or self.client.execution(execution).has_ended

        eventually(has_news, f"execution {execution} is waiting for an approval")
        if not found:
            raise ExecutionFailed(self.client.execution(execution))
        return found[0]
