"""Subscribers that keep switching nodes, and writers that build causal chains of events across nodes.

The module also runs as a child process. It reads a `ProcessConfig` as one line of JSON, and then one command per line.
`count` returns the number of distinct events that each subscriber has received. `rest` stops the writers after their
current event and returns all acknowledged events. `dump` stops the subscribers and returns their events and errors.

A writer sends the `Hypha-Clock` of its last response, so the next node has already seen the parents of the new event.
Some subscribers also publish a reply at the node that delivered an event. If a node that was caught up accepted an
event on the first attempt, no subscriber may receive that event before its parents.
"""

import asyncio
import contextlib
import json
import random
import subprocess
import sys
import uuid
from dataclasses import asdict, dataclass, field
from urllib.parse import urlencode

from support.cluster import SUITE
from support.workload import SCOPES, TYPES

TOPICS = ["tasks.build.asked", "tasks.test.asked", "tasks.ü 🌱.asked", "notes", "notes.daily"]


def matches(filter: dict, event: dict) -> bool:
    """Whether an event matches a subscription filter."""
    address, kind, agent = ("topic", "type", "source") if "topic" in filter else ("scope", "type", "agent_id")
    if address not in event or not fits(filter.get(address, ">"), event[address]):
        return False
    return event[kind] in filter.get("types", [event[kind]]) and event[agent] in filter.get("agents", [event[agent]])


def fits(pattern: str, address: str) -> bool:
    wanted, found = pattern.split("."), address.split(".")
    if wanted[-1] == ">":
        return len(found) >= len(wanted) and fits_each(wanted[:-1], found)
    return len(found) == len(wanted) and fits_each(wanted, found)


def fits_each(wanted: list[str], found: list[str]) -> bool:
    return all(one in ("*", other) for one, other in zip(wanted, found))


@dataclass
class Posted:
    """An acknowledged event. `is_effect` is true if the accepting node is known to have seen its parents."""

    event: dict
    is_effect: bool
    tries: int


@dataclass
class ProcessConfig:
    """The configuration of a child process: nodes as (host, port), each client's transport and filter, and writer
    names.
    """

    peers: list
    clients: list[dict]
    writers: list[str]
    seed: str
    pause_s: float
    dwell_s: tuple[float, float] = (0.1, 2.5)


class ClientProcesses:
    """Starts one child process for each configuration, and sends commands to all of them."""

    def __init__(self, configs: list, module: str = "programs.failover_clients"):
        self.configs = configs
        self.children = [subprocess.Popen([sys.executable, "-m", module], cwd=SUITE, stdin=subprocess.PIPE,
                                          stdout=subprocess.PIPE, text=True) for _ in configs]

    def __enter__(self):
        for child, config in zip(self.children, self.configs):
            child.stdin.write(json.dumps(asdict(config)) + "\n")
            child.stdin.flush()
        return self

    def __exit__(self, *_):
        for child in self.children:
            child.stdin.close()
        for child in self.children:
            try:
                child.wait(20)
            except subprocess.TimeoutExpired:
                child.kill()
                child.wait(10)

    def command(self, what: str) -> list:
        """Sends a command to every process, and concatenates the lists that they return."""
        for child in self.children:
            child.stdin.write(what + "\n")
            child.stdin.flush()
        found = []
        for child in self.children:
            line = child.stdout.readline()
            assert line, f"a client process exited with {child.wait(10)}"
            found += json.loads(line)
        return found


@dataclass
class Client:
    """The state of a subscriber. `received` holds (id, replica, seq) in order of delivery."""

    form: str
    filter: dict
    answers: str | None = None
    cursor: str = "earliest"
    received: list = field(default_factory=list)
    seen: set = field(default_factory=set)
    hops: int = 0
    trouble: list = field(default_factory=list)


class Program:
    def __init__(self, config: dict):
        self.peers, self.config = [tuple(peer) for peer in config["peers"]], config
        self.clients = [Client(**client) for client in config["clients"]]
        self.posted: list[Posted] = []
        self.resting, self.pending = asyncio.Event(), set()

    # Writing

    async def post(self, peer, event: dict, clock: str | None, rng) -> tuple[Posted, str | None]:
        """Posts an event, retrying at random nodes until one acknowledges it. Also returns the response's clock."""
        tries = 0
        while True:
            tries += 1
            with contextlib.suppress(OSError, TimeoutError, asyncio.IncompleteReadError, ValueError):
                async with asyncio.timeout(8):
                    status, headers, body = await self.exchange(peer, event, clock)
                if status in (200, 201):
                    behind = "hypha-clock-behind" in headers or "hypha-clock-lost" in headers
                    posted = Posted(body, tries == 1 and status == 201 and not behind, tries)
                    self.posted.append(posted)
                    return posted, headers.get("hypha-clock")
                if status not in (503, 504, 507):
                    raise RuntimeError(f"{peer} answered {status} {body} to {event}")
            await asyncio.sleep(0.05)
            peer = rng.choice(self.peers)

    async def exchange(self, peer, event: dict, clock: str | None):
        reader, writer = await asyncio.open_connection(*peer)
        try:
            body = json.dumps(event, ensure_ascii=False).encode()
            head = ["POST /api/events HTTP/1.1", "Host: localhost", "Content-Type: application/json", "Connection: close",
                    f"Content-Length: {len(body)}", *([f"Hypha-Clock: {clock}"] if clock else [])]
            writer.write("\r\n".join(head).encode() + b"\r\n\r\n" + body)
            status, headers = await read_head(reader)
            return status, headers, json.loads(await reader.readexactly(int(headers["content-length"])))
        finally:
            writer.transport.abort()

    async def write(self, name: str):
        rng, known, clock = random.Random(f"{self.config['seed']}-{name}"), [], None
        while not self.resting.is_set():
            event = {"id": str(uuid.UUID(int=rng.getrandbits(128), version=4)),
                     "parent_ids": known[-1:] + rng.sample(known[:-1], min(len(known[:-1]), rng.randrange(3)))}
            if rng.random() < 0.5:
                event |= {"topic": rng.choice(TOPICS), "type": rng.choice(["ask", "tell"]), "source": name,
                          "data": {"n": len(self.posted)}}
            else:
                event |= {"type": rng.choice(TYPES), "scope": rng.choice(SCOPES), "trace_id": name, "agent_id": name,
                          "payload": {"action": "a", "status": "s", "value": 0.01}}
            posted, clock = await self.post(rng.choice(self.peers), event, clock, rng)
            # If the node may not have seen the parents, the next event starts a new chain.
            known = [*(known[-20:] if posted.is_effect else []), event["id"]]
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.resting.wait(), rng.uniform(0, 2 * self.config["pause_s"]))

    def reply_to(self, client: Client, peer, request: dict):
        """Publishes a reply to an event, at the node that delivered the event."""
        event = {"id": str(uuid.uuid4()), "topic": request["topic"].replace("asked", "answered"), "type": "answer",
                 "source": client.answers, "data": {}, "parent_ids": [request["id"]]}
        task = asyncio.create_task(self.post(peer, event, None, random.Random(event["id"])))
        self.pending.add(task)

    # Reading

    async def hop(self, client: Client, seed: str):
        rng = random.Random(seed)
        while True:
            peer = rng.choice(self.peers)
            with contextlib.suppress(OSError, EOFError, TimeoutError, asyncio.IncompleteReadError):
                async with asyncio.timeout(rng.uniform(*self.config["dwell_s"])):
                    await (self.read_stream if client.form == "stream" else self.read_websocket)(client, peer)
            client.hops += 1
            await asyncio.sleep(0.02)

    def take(self, client: Client, peer, message: dict):
        """Handles one message from a node."""
        match message["type"]:
            case "event" if "cursor" in message:
                event = message["data"]
                client.received.append((event["id"], event["replica"], event["seq"]))
                first = event["id"] not in client.seen
                client.seen.add(event["id"])
                client.cursor = message["cursor"]
                if client.answers and first and event["type"] == "ask" and not self.resting.is_set():
                    self.reply_to(client, peer, event)
            case "event" | "pong" | "subscribed":
                # Ignore events without a cursor: the node sent them before it processed the subscription.
                pass
            case "cursor" | "drain":
                client.cursor = message.get("cursor", client.cursor)
            case "resumed" if message["recovered"]:
                pass
            case _:
                client.trouble.append(message)

    async def read_stream(self, client: Client, peer):
        reader, writer = await asyncio.open_connection(*peer, limit=1 << 22)
        try:
            # Resume with Last-Event-ID, as a browser does.
            writer.write((f"GET /api/stream?{urlencode(query(client.filter))} HTTP/1.1\r\nHost: localhost\r\n"
                          f"Last-Event-ID: {client.cursor}\r\n\r\n").encode())
            status, _ = await read_head(reader)
            if status != 200:
                if status != 503:
                    client.trouble.append(f"{peer} answered {status}: {await reader.read(500)}")
                return
            text = b""
            while size := int(await reader.readuntil(b"\r\n"), 16):
                text += (await reader.readexactly(size + 2))[:-2]
                *blocks, text = text.split(b"\n\n")
                for block in blocks:
                    self.take_block(client, peer, block.decode())
        finally:
            writer.transport.abort()

    def take_block(self, client: Client, peer, block: str):
        fields = dict(line.split(": ", 1) for line in block.split("\n") if not line.startswith(":"))
        if fields.get("event", "message") != "message":
            self.take(client, peer, json.loads(fields["data"]))
        elif "data" in fields:
            self.take(client, peer, {"type": "event", "data": json.loads(fields["data"]), "cursor": fields["id"]})
        elif "id" in fields:
            client.cursor = fields["id"]

    async def read_websocket(self, client: Client, peer):
        from websockets.asyncio.client import connect
        from websockets.exceptions import WebSocketException

        url = f"ws://{peer[0]}:{peer[1]}/ws"
        with contextlib.suppress(WebSocketException):
            socket = await connect(url, compression=None, proxy=None, ping_interval=None, max_size=None)
            try:
                await socket.send(json.dumps({"type": "subscribe", "filter": client.filter, "cursor": client.cursor}))
                async for message in socket:
                    message = json.loads(message)
                    # A node that has just started does not know the newest logs yet. A stream gets 503 for this.
                    if message["type"] == "error" and message["code"] == "catching_up":
                        return
                    self.take(client, peer, message)
            finally:
                socket.transport.abort()

    # Commands from the test

    async def run(self):
        seed = self.config["seed"]
        readers = [asyncio.create_task(self.hop(client, f"{seed}-{n}")) for n, client in enumerate(self.clients)]
        writers = [asyncio.create_task(self.write(name)) for name in self.config["writers"]]
        loop = asyncio.get_running_loop()
        while line := (await loop.run_in_executor(None, sys.stdin.readline)).strip():
            for task in [*readers, *writers]:
                if task.done():
                    task.result()
            match line:
                case "count":
                    body = [len(client.seen) for client in self.clients]
                case "rest":
                    self.resting.set()
                    await asyncio.gather(*writers, *self.pending)
                    body = [asdict(posted) for posted in self.posted]
                case _:
                    for task in readers:
                        task.cancel()
                    body = [[client.received, client.hops, client.trouble] for client in self.clients]
            print(json.dumps(body), flush=True)
        for task in [*readers, *writers, *self.pending]:
            task.cancel()


def query(filter: dict) -> dict[str, str]:
    return {key: ",".join(value) if isinstance(value, list) else value for key, value in filter.items()}


async def read_head(reader) -> tuple[int, dict[str, str]]:
    lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
    pairs = (line.partition(":") for line in lines[1:] if line)
    return int(lines[0].split(" ")[1]), {name.lower(): value.strip() for name, _, value in pairs}


if __name__ == "__main__":
    asyncio.run(Program(json.loads(sys.stdin.readline())).run())
