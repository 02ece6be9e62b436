"""Thousands of agents with a WebSocket each, spread over several processes, because each process has a limit on descriptors.

An agent subscribes with a cursor. When its connection ends, it resumes at the next node at once, so a killed node sends its
whole crowd to the others in the same instant. That is harsher than the SDKs, which pause for a random time.
"""

import asyncio
import json
import multiprocessing
import resource
import socket
import ssl
from collections import Counter
from dataclasses import dataclass

from support.cluster import LOOPBACK
from support.rawsocket import CLOSE, PING, PONG, TEXT, frame_bytes, request

UPGRADE = ("Upgrade: websocket", "Connection: Upgrade", "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==", "Sec-WebSocket-Version: 13")
AGENTS_PER_PROCESS = 7_500
#: How many agents of one process make their first connection at the same time.
FIRST_CONNECTIONS = 50


@dataclass(frozen=True)
class Member:
    name: str
    token: str
    #: The ports of the nodes, in the order in which the agent tries them.
    ports: list[int]
    filters: list[dict]


class Connection:
    """A non-blocking socket. The TLS streams of asyncio would take 256 KiB each."""

    def __init__(self, tls: ssl.SSLContext | None):
        self.socket, self.tls, self.buffer = socket.socket(), tls, b""
        self.socket.setblocking(False)

    async def open(self, port: int):
        await asyncio.get_running_loop().sock_connect(self.socket, (LOOPBACK, port))
        if self.tls:
            self.socket = self.tls.wrap_socket(self.socket, do_handshake_on_connect=False)
            await self._when_readable(self.socket.do_handshake)

    async def _when_readable(self, read):
        loop, descriptor = asyncio.get_running_loop(), self.socket.fileno()
        while True:
            try:
                return read()
            except (BlockingIOError, ssl.SSLWantReadError):
                readable = asyncio.Event()
                loop.add_reader(descriptor, readable.set)
                await readable.wait()
                loop.remove_reader(descriptor)

    async def _fill(self):
        if not (data := await self._when_readable(lambda: self.socket.recv(65_536))):
            raise ConnectionError("the node has closed the connection")
        self.buffer += data

    async def take(self, count: int) -> bytes:
        while len(self.buffer) < count:
            await self._fill()
        data, self.buffer = self.buffer[:count], self.buffer[count:]
        return data

    async def status(self) -> int:
        while b"\r\n\r\n" not in self.buffer:
            await self._fill()
        head, _, self.buffer = self.buffer.partition(b"\r\n\r\n")
        return int(head.split()[1])

    async def message(self) -> dict:
        while True:
            first, length = await self.take(2)
            if length >= 126:
                length = int.from_bytes(await self.take(2 if length == 126 else 8), "big")
            opcode, payload = first & 15, await self.take(length)
            if opcode == PING:
                self.socket.sendall(frame_bytes(PONG, payload))
            elif opcode == CLOSE:
                raise ConnectionError(f"close code {int.from_bytes(payload[:2], 'big')}")
            elif opcode == TEXT:
                return json.loads(payload)


class Agent:
    def __init__(self, member: Member, tls: ssl.SSLContext | None, incidents: Counter):
        self.member, self.tls, self.incidents = member, tls, incidents
        self.cursor, self.subscribed, self.received = "", asyncio.Event(), set()

    async def run(self):
        ports = self.member.ports
        while True:
            connection = Connection(self.tls)
            try:
                await self._follow(connection, ports[0])
            except OSError as error:
                self.incidents[f"{type(error).__name__}: {error.strerror or error}"] += 1
            connection.socket.close()
            if not self.subscribed.is_set():
                await asyncio.sleep(0.5)
            self.subscribed.clear()
            ports = ports[1:] + ports[:1]

    async def _follow(self, connection: Connection, port: int):
        await connection.open(port)
        connection.socket.sendall(request("GET", "/ws", headers=(*UPGRADE, f"Authorization: Bearer {self.member.token}")))
        if (status := await connection.status()) != 101:
            raise ConnectionError(f"status {status}")
        command = {"type": "subscribe", "filters": self.member.filters, "cursor": self.cursor}
        connection.socket.sendall(frame_bytes(TEXT, json.dumps(command).encode()))
        while True:
            message = await connection.message()
            if message["type"] == "subscribed":
                self.subscribed.set()
            elif message["type"] == "event" and "cursor" in message:
                if (id := message["data"]["id"]) in self.received:
                    self.incidents["duplicate"] += 1
                self.received.add(id)
            elif message["type"] == "error" or message.get("recovered") is False:
                self.incidents[message.get("code", "gap")] += 1
            self.cursor = message.get("cursor") or self.cursor


@dataclass
class Census:
    subscribed: int
    #: For each agent, how many different events it has received.
    received: dict[str, int]
    #: Lost connections, errors, gaps and duplicates.
    incidents: Counter


async def _serve(members: list[Member], uses_tls: bool, parent):
    tls = None
    if uses_tls:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    incidents, tasks = Counter(), []
    agents = [Agent(member, tls, incidents) for member in members]

    def respond():
        parent.recv()
        received = {agent.member.name: len(agent.received) for agent in agents}
        parent.send(Census(sum(agent.subscribed.is_set() for agent in agents), received, incidents))

    asyncio.get_running_loop().add_reader(parent.fileno(), respond)
    for first in range(0, len(agents), FIRST_CONNECTIONS):
        group = agents[first : first + FIRST_CONNECTIONS]
        tasks += [asyncio.create_task(agent.run()) for agent in group]
        await asyncio.gather(*(agent.subscribed.wait() for agent in group))
    await asyncio.gather(*tasks)


def _run(members: list[Member], uses_tls: bool, parent):
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    asyncio.run(_serve(members, uses_tls, parent))


class Crowd:
    """Runs the agents until the block ends."""

    def __init__(self, members: list[Member], uses_tls: bool):
        context, self.processes = multiprocessing.get_context("spawn"), []
        for first in range(0, len(members), AGENTS_PER_PROCESS):
            ours, theirs = context.Pipe()
            process = context.Process(target=_run, args=(members[first : first + AGENTS_PER_PROCESS], uses_tls, theirs), daemon=True)
            process.start()
            theirs.close()
            self.processes.append((process, ours))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process, _ in self.processes:
            process.kill()
            process.join()

    def census(self) -> Census:
        total = Census(0, {}, Counter())
        for _, pipe in self.processes:
            pipe.send(None)
        for _, pipe in self.processes:
            part = pipe.recv()
            total.subscribed += part.subscribed
            total.received |= part.received
            total.incidents += part.incidents
        return total
