"""Partitions and the passing of days for nodes on the loopback, without root.

A preloaded library moves the wall clock and the boot clock of all nodes forward together, as if the time had passed. It
can also set one node's wall clock wrong, and keep nodes from reaching each other's gossip ports. Such a cut either
closes their connections, or drops their traffic without notifying either end.
"""

import functools
import itertools
import mmap
import shutil
import struct
import subprocess
import tempfile
import time
from pathlib import Path

import pytest

from support.cluster import LOOPBACK, Cluster, Node, free_ports, poll
from support.netns import Hosts

MINUTE, HOUR, DAY = 60, 3_600, 86_400

SOURCE = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>
/* Shared with the test and the other nodes. Nodes are numbered from 1. */
static volatile struct {
    int64_t seconds, cuts;
    int64_t skew[256];       /* By node: the error of its wall clock, in seconds. */
    uint8_t side[65536];     /* By gossip port. Side 0 reaches all others. */
    uint8_t drops[256][256]; /* By sending and receiving node. */
    uint8_t node[65536];     /* By gossip port, or by the port from which a node has connected to a peer. */
} *world;
static int me;
/* By descriptor: whether the connection has lost bytes. */
static uint8_t is_damaged[4096];
#define REAL(name) static typeof(name) *real; if (!real) real = dlsym(RTLD_NEXT, #name)
__attribute__((constructor)) static void begin(void) {
    world = mmap(0, sizeof *world, PROT_READ | PROT_WRITE, MAP_SHARED, open(getenv("WORLD_FILE"), O_RDWR), 0);
    me = atoi(getenv("WORLD_PORT"));
}
static int port_of(const struct sockaddr *address) {
    return address && address->sa_family == AF_INET ? ntohs(((struct sockaddr_in *)address)->sin_port) : 0;
}
/* The port at one end of a connection. `end` is getsockname or getpeername. */
static int port_at(typeof(getsockname) *end, int fd) {
    struct sockaddr_in address;
    socklen_t size = sizeof address;
    return end(fd, &address, &size) ? 0 : port_of((struct sockaddr *)&address);
}
static int is_cut(int port) {
    return world->side[port] && world->side[me] && world->side[port] != world->side[me];
}
static int is_dropped(int from, int to) { return world->drops[world->node[from]][world->node[to]]; }
static int64_t wall_shift(void) { return world->seconds + world->skew[world->node[me]]; }
int clock_gettime(clockid_t clock, struct timespec *time) {
    REAL(clock_gettime);
    int result = real(clock, time);
    if (world && clock == CLOCK_BOOTTIME) time->tv_sec += world->seconds;
    if (world && clock == CLOCK_REALTIME) time->tv_sec += wall_shift();
    return result;
}
int sem_timedwait(sem_t *semaphore, const struct timespec *end) {
    REAL(sem_timedwait);
    return real(semaphore, &(struct timespec){end->tv_sec - wall_shift(), end->tv_nsec});
}
int connect(int fd, __CONST_SOCKADDR_ARG to, socklen_t size) {
    REAL(connect);
    int port = port_of(to.__sockaddr__);
    if (is_cut(port) || is_dropped(me, port) || is_dropped(port, me)) return errno = EHOSTUNREACH, -1;
    int result = real(fd, to, size), error = errno, own = world->node[port] ? port_at(getsockname, fd) : 0;
    if (own) world->node[own] = world->node[me];
    return errno = error, result;
}
ssize_t sendto(int fd, const void *bytes, size_t count, int flags, __CONST_SOCKADDR_ARG to, socklen_t size) {
    REAL(sendto);
    int port = port_of(to.__sockaddr__);
    return is_cut(port) || is_dropped(me, port) ? count : real(fd, bytes, count, flags, to, size);
}
/* Dropped bytes are not retransmitted, so their connection is reset at the first write after the heal. */
ssize_t send(int fd, const void *bytes, size_t count, int flags) {
    REAL(send);
    if (fd >= sizeof is_damaged) return real(fd, bytes, count, flags);
    int peer = port_at(getpeername, fd);
    /* A client may connect from a port that a node has used before, so both ends are checked. */
    if (is_dropped(me, peer) && world->node[port_at(getsockname, fd)]) return is_damaged[fd] = 1, count;
    if (is_damaged[fd]) return shutdown(fd, SHUT_RDWR), errno = ECONNRESET, -1;
    return real(fd, bytes, count, flags);
}
int close(int fd) {
    REAL(close);
    if (fd < sizeof is_damaged) is_damaged[fd] = 0;
    return real(fd);
}
/* After each cut, closes the open connections that cross it. */
int epoll_wait(int poll, struct epoll_event *events, int most, int timeout) {
    REAL(epoll_wait);
    static int64_t seen;
    if (seen != world->cuts) {
        seen = world->cuts;
        for (int fd = 3; fd < 256; fd++) {
            if (is_cut(port_at(getpeername, fd))) shutdown(fd, SHUT_RDWR);
        }
    }
    return real(poll, events, most, timeout);
}
"""
NODES, PORTS = 256, 65_536
SECONDS_AT, CUTS_AT, SKEWS_AT = 0, 8, 16
SIDES_AT = SKEWS_AT + 8 * NODES
DROPS_AT = SIDES_AT + PORTS
NODES_AT = DROPS_AT + NODES * NODES


def compile_preload(folder: Path, name: str, source: str) -> Path:
    """Puts a library for LD_PRELOAD into the folder. Skips the test if there is no C compiler."""
    library = folder / f"{name}.so"
    # A running node may have mapped an earlier copy, which must not be overwritten in place.
    library.unlink(missing_ok=True)
    library.write_bytes(_compile(source))
    return library


@functools.cache
def _compile(source: str) -> bytes:
    swift = shutil.which("swift")
    compiler = shutil.which("cc") or swift and shutil.which("clang", path=str(Path(swift).resolve().parent))
    if not compiler:
        pytest.skip("this takes a C compiler")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "preload.c").write_text(source)
        subprocess.run([compiler, "-O1", "-shared", "-fPIC", "-o", "preload.so", "preload.c", "-ldl"], cwd=folder, check=True)
        return Path(folder, "preload.so").read_bytes()


class World(Cluster):
    """A cluster whose network and time the test controls. It starts empty. With `hosts`, node i runs on host i."""

    def __init__(self, directory: Path, profile: str = "fast", hosts: Hosts | None = None):
        super().__init__(0, directory, profile)
        self.hosts, self.numbers = hosts, itertools.count(1)
        #: More libraries to preload, and another address at which new nodes listen on their HTTP port.
        self.preloads: list[Path] = []
        self.network_host: str | None = None
        self.library, self.file = compile_preload(directory, "world", SOURCE), directory / "world"
        with open(self.file, "w+b") as file:
            file.truncate(NODES_AT + PORTS)
            self.shared = mmap.mmap(file.fileno(), 0)

    def machine(self, name: str, *extra: str, durable: bool = True) -> Node:
        """Adds a node that joins the first one. It is not started yet."""
        gossip, http = free_ports(1), free_ports(1)
        if self.network_host:
            extra = (*extra, "--http", f"{self.network_host}:{http}")
        self.shared[NODES_AT + gossip] = next(self.numbers)
        libraries = ":".join(map(str, [self.library, *self.preloads]))
        wrap = ("env", f"LD_PRELOAD={libraries}", f"WORLD_FILE={self.file}", f"WORLD_PORT={gossip}")
        join = [node.gossip_address for node in self.nodes[:1]]
        host = gossip_host = LOOPBACK
        if self.hosts:
            index = len(self.nodes)
            host, gossip_host = self.hosts.client_addresses[index], self.hosts.peer_addresses[index]
            wrap = (*self.hosts.on(index), *wrap)
        self.nodes.append(Node(name, host, http, gossip, join, self.profile, self.directory, extra, wrap,
                               gossip_host, self.directory / f"{name}.data" if durable else None))
        return self.nodes[-1]

    def launch(self, names: str, *extra: str, durable: bool = True) -> list[Node]:
        """Starts a node for each name, and waits until they have met."""
        nodes = [self.machine(name, *extra, durable=durable).start() for name in names.split()]
        if self.hosts and nodes[0] is self.nodes[0]:
            nodes[0].found()
        settle(nodes)
        return nodes

    def separate(self, *sides: list[Node]):
        """Cuts the network between the sides."""
        for number, side in enumerate(sides, 1):
            for node in side:
                self.shared[SIDES_AT + node.gossip] = number
        self.increase(CUTS_AT, 1)

    def cut(self, *sides: list[Node]):
        """Cuts the network, and waits until the running nodes of each side have noticed."""
        self.separate(*sides)
        for side in sides:
            settle([node for node in side if node.running])

    def drop(self, senders: list[Node], receivers: list[Node]):
        """Drops the traffic in one direction. Open connections stay open, and new ones fail in both directions."""
        for sender, receiver in itertools.product(senders, receivers):
            self.shared[DROPS_AT + NODES * self.number(sender) + self.number(receiver)] = 1

    def heal(self):
        self.shared[SIDES_AT:NODES_AT] = bytes(NODES_AT - SIDES_AT)

    def skew(self, node: Node, seconds: int):
        """Sets the error of a node's wall clock."""
        struct.pack_into("<q", self.shared, SKEWS_AT + 8 * self.number(node), seconds)

    def jump(self, seconds: int):
        """Moves the clocks of all nodes forward, and does not wait for them."""
        self.increase(SECONDS_AT, seconds)

    def elapse(self, *spans: int):
        """Lets each span of seconds pass. After each, the nodes get a second for collecting and forgetting."""
        for seconds in spans:
            self.jump(seconds)
            # A timer of the event loop counts real time, so a request has to wake the node.
            for _ in range(10):
                for node in self.nodes:
                    if node.running:
                        node.get("/health")
                time.sleep(0.1)

    def outlast_limits(self):
        """Lets four days pass, which is longer than nodes remember absent members and tombstones."""
        self.elapse(73 * HOUR, HOUR, 22 * HOUR)

    def number(self, node: Node) -> int:
        return self.shared[NODES_AT + node.gossip]

    def increase(self, offset: int, amount: int):
        struct.pack_into("<q", self.shared, offset, struct.unpack_from("<q", self.shared, offset)[0] + amount)


@pytest.fixture
def world(tmp_path):
    made = World(tmp_path)
    yield made
    made.stop()


def settle(nodes: list[Node], seconds: float = 60):
    """Waits until the nodes are healthy, see only each other and have read the same entries, three times in a row."""
    names = sorted(node.name for node in nodes)

    def read(node) -> dict[str, int]:
        assert node.running, f"{node.name} exited with {node.child.returncode}"
        health, cluster = node.get("/health"), node.get("/api/cluster").json()
        assert health.status_code == 200, f"{node.name}: {health.text}"
        present = sorted((member["name"], member["state"]) for member in cluster["members"]
                         if member["state"] in ("alive", "suspect"))
        assert present == [(name, "alive") for name in names], f"{node.name} sees {present}"
        return next(member["read"] for member in cluster["members"] if member["replica"] == cluster["replica"])

    def agree() -> bool:
        for _ in range(3):
            vectors = [read(node) for node in nodes]
            assert all(vector == vectors[0] for vector in vectors), vectors
            time.sleep(0.15)
        return True

    poll(agree, seconds, f"{names} agree", every=0.1)


def respond(node: Node, method: str, path: str, body=None, headers=None):
    """Sends a request, and repeats it while the node responds with 503."""
    def attempt():
        reply = node.request(method, path, json=body, headers=headers)
        assert reply.status_code != 503, reply.text
        return [reply]
    return poll(attempt, 30, f"{node.name} serves {method} {path}", every=0.1)[0]


def call(node: Node, method: str, path: str, body=None, agent: str | None = None):
    """The body of a response that must be a success."""
    reply = respond(node, method, path, body, {"Hypha-Agent": agent} if agent else None)
    assert reply.ok, f"{method} {path} at {node.name}: {reply.status_code} {reply.text}"
    return reply.json() if reply.content else None


def exists(node: Node, path: str) -> bool:
    reply = respond(node, "GET", path)
    assert reply.status_code in (200, 404), f"GET {path} at {node.name}: {reply.status_code} {reply.text}"
    return reply.status_code == 200
