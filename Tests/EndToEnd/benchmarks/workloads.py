"""The workloads of bench_peers.py. Each starts new servers, and fails if they lose or repeat a message."""

import contextlib
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from benchmarks import bench_steps
from benchmarks.brokers import NATS, Broker, Client, Hypha, Redis, Setup, SwarmBroker
from support import environments
from support.cluster import ROOT, SUITE, clean_environment

CLIENTS = 16


@dataclass
class Sample:
    """Operations a second, and the shares of a core that the servers and the client have used."""

    rate: float
    servers: float
    client: float
    #: Percentiles of the latency, in seconds.
    p50: float | None = None
    p99: float | None = None

    @property
    def client_seconds(self) -> float:
        """The client's processor time for one operation."""
        return self.client / self.rate


def server_seconds(servers) -> float:
    return sum(bench_steps.tree_cpu_ms(server.pid) for server in servers) / 1000


def run_client(command: list, servers, seconds: float, **options) -> tuple[int, Sample]:
    """Runs a program that prints what load.c prints. Returns the number of operations, too."""
    before = server_seconds(servers)
    result = subprocess.run([*bench_steps.ON_WORKER_CORE, *map(str, command)], capture_output=True, timeout=seconds + 60, **options)
    assert result.returncode == 0, result.stderr.decode()
    count, elapsed, client, *latencies = map(float, result.stdout.split())
    return int(count), Sample(count / elapsed, (server_seconds(servers) - before) / elapsed, client / elapsed, *latencies)


def check_all(numbers, count: int, broker: Broker):
    found = sorted(numbers)
    assert found == list(range(count)), f"{type(broker).__name__} acknowledged {count} messages, but has {len(found)}, {len(set(found))} of them distinct"


class Generator:
    """Compiles and runs load.c."""

    def __init__(self, directory: Path, seconds: float):
        self.program, self.seconds = directory / "load", seconds
        subprocess.run(["cc", "-O2", "-o", self.program, Path(__file__).with_name("load.c"), "-lssl"], check=True)

    def publish(self, window: int, clients: list[Client], servers=()) -> tuple[int, Sample]:
        return self.run(["publish", "plain", self.seconds, window], clients, servers)

    def store(self, window: int, clients: list[Client], broker: Broker) -> tuple[int, Sample]:
        return self.run(["store", "tls" if broker.setup.is_secured else "plain", self.seconds, window, broker.ack], clients, broker.servers)

    def run(self, arguments: list, clients: list[Client], servers) -> tuple[int, Sample]:
        """Closes the sockets afterwards."""
        with contextlib.ExitStack() as cleanup:
            script = b""
            for client in clients:
                cleanup.enter_context(client.socket).setblocking(True)
                script += b"%d %d %d\n%b%b" % (client.socket.fileno(), len(client.greeting), len(client.request), client.greeting, client.request)
            return run_client([self.program, *arguments], servers, self.seconds, input=script, pass_fds=[client.socket.fileno() for client in clients])


class Workload:
    systems: tuple[type[Broker], ...] = Hypha, NATS, Redis
    setup = Setup()

    def measure(self, system: type[Broker], generator: Generator) -> Sample:
        with system(self.setup) as broker:
            broker.start()
            return self.run(broker, generator)

    def run(self, broker, generator: Generator) -> Sample:
        raise NotImplementedError


class Publish(Workload):
    def __init__(self, subscribers: int, window: int = 256, size: int = 1):
        self.subscribers, self.window, self.setup = subscribers, window, Setup(size)

    def run(self, broker: Broker, generator):
        return generator.publish(self.window, [broker.publisher(), *(broker.subscriber() for _ in range(self.subscribers))], broker.servers)[1]


class Store(Workload):
    def __init__(self, setup: Setup, window: int = 1):
        self.setup, self.window = setup, window

    def run(self, broker: Broker, generator):
        count, sample = generator.store(self.window, [broker.writer(number) for number in range(CLIENTS)], broker)
        if self.setup.is_synced:
            broker.kill()
            broker.start()
        check_all(broker.stored(), count, broker)
        return sample


class Signal(Workload):
    systems = Hypha, Redis

    def run(self, broker: SwarmBroker, generator):
        count, sample = generator.store(1, [broker.signaller() for _ in range(CLIENTS)], broker)
        assert broker.signal_count() == count
        return sample


class Chat(Workload):
    systems = Hypha, Redis

    def run(self, broker: SwarmBroker, generator):
        count, sample = generator.publish(CLIENTS, list(broker.chat()), broker.servers)
        check_all(broker.chat_history(), count, broker)
        return sample


class Tasks(Workload):
    """Each request depends on an earlier response, so this process is the client."""

    systems = Hypha, Redis

    def run(self, broker: SwarmBroker, generator):
        count, servers, client, began = 0, server_seconds(broker.servers), time.process_time(), time.monotonic()
        with bench_steps.on_worker_core():
            while (elapsed := time.monotonic() - began) < generator.seconds or count == 0:
                broker.run_tasks(range(count, count := count + CLIENTS))
        client, servers = time.process_time() - client, server_seconds(broker.servers) - servers
        assert broker.completed_tasks() == count
        return Sample(count / elapsed, servers / elapsed, client / elapsed)


class PythonPublish(Workload):
    """Each system's own asynchronous client stores messages in memory."""

    def __init__(self, mode: str):
        self.mode = mode

    def run(self, broker: Broker, generator):
        command = [environments.make("large/publishers"), "-m", "programs.python_publisher", broker.url, self.mode, generator.seconds]
        count, sample = run_client(command, broker.servers, generator.seconds, cwd=SUITE, env=clean_environment(PYTHONPATH=str(ROOT / "Clients/python/src")))
        check_all(broker.stored(), count, broker)
        return sample
