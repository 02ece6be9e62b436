"""Consumers of one queue group, run as a child process.

The process reads its configuration as one line of JSON, and then one command per line. `count` returns the ids of the
handled events, `trouble` returns the errors, and `dump` returns every delivery.
"""

import asyncio
import contextlib
import json
import random
import sys
import time
from dataclasses import asdict, dataclass
from urllib.parse import urlencode

from programs.failover_clients import read_head


@dataclass
class ConsumerConfig:
    """The configuration of a child process: nodes as (host, port), and each consumer's name, transport and first node.
    """

    peers: list
    consumers: list[dict]
    group: str
    filter: dict
    options: dict
    seed: str
    # A consumer reconnects to a random node after about this many seconds. With 0 it stays until it is disconnected.
    stay_s: float = 0


@dataclass
class Delivery:
    """One delivery of an event to a consumer."""

    id: str
    replica: str
    seq: int
    attempt: int
    moment: float
    consumer: str
    peer: int


class Program:
    def __init__(self, config: dict):
        self.config, self.peers = config, [tuple(peer) for peer in config["peers"]]
        self.handled: list[Delivery] = []
        self.trouble: list[str] = []

    async def work(self, name: str, form: str, at: int):
        rng = random.Random(f"{self.config['seed']}-{name}")
        while True:
            stay = rng.uniform(0.3, 2) * self.config["stay_s"] or None
            with contextlib.suppress(OSError, EOFError, TimeoutError, asyncio.IncompleteReadError, ValueError):
                async with asyncio.timeout(stay):
                    await (self.read_stream if form == "stream" else self.read_websocket)(name, at)
            await asyncio.sleep(0.05)
            at = rng.randrange(len(self.peers))

    def take(self, name: str, at: int, message: dict) -> str:
        event = message["data"]
        self.handled.append(Delivery(event["id"], event["replica"], event["seq"], message["attempt"], time.time(), name,
                                     at))
        return event["id"]

    async def read_websocket(self, name: str, at: int):
        from websockets.asyncio.client import connect
        from websockets.exceptions import WebSocketException

        host, port = self.peers[at]
        with contextlib.suppress(WebSocketException):
            socket = await connect(f"ws://{host}:{port}/ws?{urlencode({'agent': name})}", compression=None, proxy=None,
                                   ping_interval=None, max_size=None)
            try:
                await socket.send(json.dumps({"type": "subscribe", "group": self.config["group"],
                                              "filter": self.config["filter"], **self.config["options"]}))
                async for text in socket:
                    message = json.loads(text)
                    if message["type"] == "event":
                        # Until it subscribes, a connection also receives events outside the group. Ignore those.
                        if "group" in message:
                            id = self.take(name, at, message)
                            await socket.send(json.dumps({"type": "ack", "group": self.config["group"], "id": id}))
                    elif message["type"] in ("error", "left"):
                        self.trouble.append(f"{name} at {at}: {message}")
                        return
            finally:
                socket.transport.abort()

    async def read_stream(self, name: str, at: int):
        """Consumes over Server-Sent Events, and sends the acknowledgements on a second connection."""
        reader, writer = await asyncio.open_connection(*self.peers[at], limit=1 << 22)
        ack_connection = await asyncio.open_connection(*self.peers[at])
        try:
            query = {"group": self.config["group"], "ack": "manual", "agent": name, **self.config["filter"],
                    **self.config["options"]}
            writer.write(f"GET /api/stream?{urlencode(query)} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            status, _ = await read_head(reader)
            if status != 200:
                if status != 503:
                    self.trouble.append(f"{name} at {at}: {status} {await reader.read(500)}")
                return
            text = b""
            while size := int(await reader.readuntil(b"\r\n"), 16):
                text += (await reader.readexactly(size + 2))[:-2]
                *blocks, text = text.split(b"\n\n")
                for block in blocks:
                    for line in block.decode().split("\n"):
                        if not line.startswith("data: "):
                            continue
                        message = json.loads(line[6:])
                        if message.get("type") == "event" and "group" in message:
                            await self.acknowledge(*ack_connection, self.take(name, at, message))
        finally:
            writer.transport.abort()
            ack_connection[1].transport.abort()

    async def acknowledge(self, reader, writer, id: str):
        body = json.dumps({"id": id}).encode()
        writer.write((f"POST /api/groups/{self.config['group']}/ack HTTP/1.1\r\nHost: localhost\r\nContent-Length: "
                      f"{len(body)}\r\nContent-Type: application/json\r\n\r\n").encode() + body)
        status, headers = await read_head(reader)
        response = await reader.readexactly(int(headers["content-length"]))
        if status != 200:
            self.trouble.append(f"ack of {id}: {status} {response}")

    async def run(self):
        tasks = [asyncio.create_task(self.work(**consumer)) for consumer in self.config["consumers"]]
        loop = asyncio.get_running_loop()
        while line := (await loop.run_in_executor(None, sys.stdin.readline)).strip():
            for task in tasks:
                if task.done():
                    task.result()
            if line == "count":
                response: list = [sorted({delivery.id for delivery in self.handled})]
            elif line == "trouble":
                response = self.trouble
            else:
                response = [asdict(delivery) for delivery in self.handled]
            print(json.dumps(response), flush=True)
        for task in tasks:
            task.cancel()


if __name__ == "__main__":
    asyncio.run(Program(json.loads(sys.stdin.readline())).run())
