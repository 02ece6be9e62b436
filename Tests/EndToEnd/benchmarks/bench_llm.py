"""Measures the cost of a model call through a node and `hypha llm`. It is not a test, and CI does not run it.

    python -m benchmarks.bench_llm [latency] [streams] [--litellm PROGRAM] [--calls 200] [--streams 1000] [--seconds 10]

`latency`: one client calls a provider that responds at once: directly, through a node, through a node under a budget, and
through LiteLLM's proxy (`pip install 'litellm[proxy]'`) if `litellm` is in PATH or given. The paths take turns in five
rounds, and each figure is the median of the rounds. CPU time covers the node and the gateway, or LiteLLM.

`streams`: many streams are open at once through a node, each with ten tokens per second. It shows the peak memory and the
thread counts of the node and the gateway, and fails unless every stream arrives complete.

Needs Linux (`/proc`, `taskset`). HYPHA_BIN names the binary. The servers under test share the last CPU, and the client and
the provider run on the others.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import multiprocessing
import os
import resource
import shutil
import socket
import statistics
import subprocess
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.measuring import cpu_seconds, one_node
from support.cluster import free_ports, poll
from support.gateways import HELLO, Gateway, put
from support.provider import chunk, completion

ROUNDS, TOKENS_PER_SECOND = 5, 10
TOKEN, DONE, LAST_CHUNK = " ant", b"data: [DONE]", b"0\r\n\r\n"


def event(value) -> bytes:
    """A Server-Sent Event as one chunk of an HTTP body."""
    data = f"data: {value if isinstance(value, str) else json.dumps(value)}\n\n".encode()
    return b"%x\r\n%s\r\n" % (len(data), data)


def content_length(head: bytes) -> int:
    return int(head.lower().partition(b"content-length:")[2].partition(b"\r\n")[0] or 0)


def provide(listener: socket.socket, slow_streams: int, slow_tokens: int):
    """A provider with precomputed responses.

    The model `slow` sends one token, waits until `slow_streams` are open, and then sends the rest at a model's pace.
    """
    body = json.dumps(completion(TOKEN)).encode()
    whole = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)
    head = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
    token = event(chunk({"role": "assistant", "content": TOKEN}))
    end = event(chunk({}, "stop")) + event(chunk(None, usage=completion()["usage"])) + event("[DONE]") + LAST_CHUNK

    begun, all_begun = itertools.count(1), asyncio.Event()

    async def respond(reader, writer):
        writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                request = json.loads(await reader.readexactly(content_length(await reader.readuntil(b"\r\n\r\n"))) or "{}")
                if request.get("model") != "slow":
                    writer.write(head + token * 5 + end if request.get("stream") else whole)
                    continue
                writer.write(head + token)
                if next(begun) == slow_streams:
                    all_begun.set()
                await all_begun.wait()
                for _ in range(slow_tokens - 1):
                    writer.write(token)
                    await asyncio.sleep(1 / TOKENS_PER_SECOND)
                writer.write(end)

    async def serve():
        await (await asyncio.start_server(respond, sock=listener, backlog=4_096)).serve_forever()

    asyncio.run(serve())


def request(port: int, model: str, stream: bool, agent: str = "ada") -> bytes:
    body = json.dumps({"model": model, "messages": HELLO, "max_tokens": 1_000, "stream": stream})
    return (f"POST /v1/chat/completions HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nAuthorization: Bearer hypha:{agent}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}").encode()


def is_complete(response: bytes) -> bool:
    head, separator, body = response.partition(b"\r\n\r\n")
    return bool(separator) and (body.endswith(LAST_CHUNK) if b"chunked" in head else len(body) >= content_length(head))


@dataclass
class Target:
    """A path to the provider."""

    name: str
    port: int
    pids: list[int] = field(default_factory=list)
    agent: str = "ada"

    def measure(self, stream: bool, calls: int) -> tuple[float, float, float]:
        """The median and the 99th percentile of complete calls, and the CPU time per call, in seconds.

        If the server closes the connection after a response, the next call includes the time to connect.
        """
        message, times, connection = request(self.port, "fast", stream, self.agent), [], None
        cpu = sum(map(cpu_seconds, self.pids))
        for number in range(calls):
            response, began = b"", time.perf_counter()
            connection = connection or socket.create_connection(("127.0.0.1", self.port), timeout=30)
            connection.sendall(message)
            while not is_complete(response):
                data = connection.recv(65_536)
                assert data, f"{self.name}: the connection was closed after {response}"
                response += data
            times.append(time.perf_counter() - began)
            assert response.startswith(b"HTTP/1.1 200") and TOKEN.encode() in response, (self.name, response)
            if b"connection: close" in response.lower() or number == calls - 1:
                connection.close()
                connection = None
        cpu = sum(map(cpu_seconds, self.pids)) - cpu
        return statistics.median(times), sorted(times)[int(calls * 0.99)], cpu / calls


@contextlib.contextmanager
def litellm(program: str, directory: Path, provider_url: str, cpu: int):
    port, file, log = free_ports(1), directory / "litellm.yaml", directory / "litellm.log"
    model = {"model": "openai/fast", "api_base": provider_url, "api_key": "sk-x"}
    file.write_text(json.dumps({"model_list": [{"model_name": "fast", "litellm_params": model}]}))
    command = ["taskset", "-c", str(cpu), program, "--config", str(file), "--port", str(port), "--host", "127.0.0.1"]
    variables = {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "LITELLM_DANGEROUSLY_PERMIT_WEAK_OR_UNSET_MASTER_KEY": "true"}
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output, env=os.environ | variables) as process:
        def is_listening() -> bool:
            assert process.poll() is None, log.read_text()[-1_000:]
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        try:
            poll(is_listening, 180, "LiteLLM listens", every=0.5)
            yield Target("LiteLLM", port, [process.pid])
        finally:
            process.kill()


def latency(targets: list[Target], calls: int):
    """The first target is the baseline."""
    print(f"{f'{ROUNDS} rounds of {calls} calls':<36} median ms  added ms  p99 ms  CPU ms")
    for stream in (False, True):
        for target in targets:
            target.measure(stream, 50)
        rounds = [[target.measure(stream, calls) for target in targets] for _ in range(ROUNDS)]
        for number, target in enumerate(targets):
            medians, tails, cpus = zip(*(results[number] for results in rounds))
            added = statistics.median(results[number][0] - results[0][0] for results in rounds)
            # The kernel counts CPU time in ticks, which are too coarse for one round.
            print(f"{('stream, ' if stream else 'response, ') + target.name:<36} {statistics.median(medians) * 1e3:9.3f} "
                  f"{added * 1e3:9.3f} {statistics.median(tails) * 1e3:7.2f} {statistics.mean(cpus) * 1e3:7.2f}")


def status(pid: int, name: str) -> int:
    """A number in /proc/PID/status. Sizes are in KiB."""
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"\n{name}:")[2].split()[0])


async def streams(port: int, pids: dict[str, int], count: int, tokens: int):
    first_tokens = []

    async def follow() -> bool:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.closing(writer):
            writer.write(request(port, "slow", True))
            response = await reader.read(65_536)
            first_tokens.append(time.perf_counter())
            while response.startswith(b"HTTP/1.1 200") and not response.endswith(LAST_CHUNK) and (data := await reader.read(65_536)):
                response += data
        return response.count(TOKEN.encode()) == tokens and DONE in response

    idle = {name: (status(pid, "VmRSS"), status(pid, "Threads"), cpu_seconds(pid)) for name, pid in pids.items()}
    threads, began = dict.fromkeys(pids, 0), time.perf_counter()
    calls = asyncio.gather(*(asyncio.wait_for(follow(), 120 + tokens) for _ in range(count)), return_exceptions=True)
    while not calls.done():
        threads = {name: max(threads[name], status(pid, "Threads")) for name, pid in pids.items()}
        await asyncio.wait([calls], timeout=0.05)
    complete = calls.result().count(True)
    print(f"{complete} of {count} streams of {tokens} tokens complete in {time.perf_counter() - began:.1f} s; "
          f"all were open after {max(first_tokens) - began:.1f} s")
    print("          idle MiB  peak MiB  idle threads  peak threads  CPU s")
    for name, pid in pids.items():
        memory, idle_threads, cpu = idle[name]
        print(f"{name:<9} {memory / 1_024:8.1f} {status(pid, 'VmHWM') / 1_024:9.1f} {idle_threads:13} {threads[name]:13} "
              f"{cpu_seconds(pid) - cpu:6.1f}")
    assert complete == count, {repr(result) for result in calls.result()}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", help="latency or streams; both by default")
    parser.add_argument("--litellm", default=shutil.which("litellm"))
    parser.add_argument("--calls", type=int, default=200, help="per round")
    parser.add_argument("--streams", type=int, default=1_000)
    parser.add_argument("--seconds", type=int, default=10, help="the duration of a slow stream")
    options = parser.parse_args()
    parts, tokens = set(options.parts or ["latency", "streams"]), options.seconds * TOKENS_PER_SECOND
    if not parts <= {"latency", "streams"}:
        parser.error("the parts are latency and streams")
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    server_cpu = max(os.sched_getaffinity(0))

    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = one_node(directory)
        stack.callback(cluster.stop)
        node, listener = cluster[0], stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=4_096))
        provider = multiprocessing.get_context("fork").Process(target=provide, args=(listener, options.streams, tokens))
        provider.start()
        stack.callback(provider.kill)
        direct = Target("direct", listener.getsockname()[1])
        url = f"http://127.0.0.1:{direct.port}/v1"

        # The gateway inherits the affinity of this process.
        load_cpus = os.sched_getaffinity(0)
        os.sched_setaffinity(0, {server_cpu})
        gateway = Gateway(directory, cluster, {"providers": {"p": {"url": url}}, "models": {"*": ["p/*"]}})
        stack.callback(gateway.stop)
        os.sched_setaffinity(0, load_cpus)
        port, pids = int(node.url.rpartition(":")[2]), {"node": node.pid, "gateway": gateway.process.pid}
        put(node, "/api/prices/fast", input=1, output=4)
        put(node, "/api/budgets/agent/limited", usd=1_000, per="day")

        # Streams come first, because the peak memory of a process covers its whole life.
        if "streams" in parts:
            asyncio.run(streams(port, pids, options.streams, tokens))
        if "latency" in parts:
            targets = [direct, Target("Hypha", port, [*pids.values()]), Target("Hypha with a budget", port, [*pids.values()], "limited")]
            if options.litellm:
                targets.append(stack.enter_context(litellm(options.litellm, directory, url, server_cpu)))
            latency(targets, options.calls)


if __name__ == "__main__":
    main()
