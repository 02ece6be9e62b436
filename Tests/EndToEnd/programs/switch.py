"""An Ethernet switch in user space that drops, delays and reorders frames, separately for each direction.

`python switch.py SEED PORT…` connects the named interfaces, with host i on the i-th one (see `netns.SwitchedHosts`). It
runs as a separate process, so that the load generator adds no delay of its own. Each input line is a JSON object that
may change the rule of one direction, and the response is a line with the counters of all directions. It needs only
packet sockets, unlike `tc netem`, whose module many kernels lack.
"""

import heapq
import json
import random
import selectors
import socket
import subprocess
import sys
import time
from dataclasses import asdict, dataclass, field

# <linux/if_ether.h>, <linux/if_packet.h>
ETH_P_ALL = 3
ETH_HLEN = 14
SOL_PACKET = 263
PACKET_IGNORE_OUTGOING = 23

# Frames read from one port before the others have their turn.
BURST = 64
# The maximum number of delayed frames in all directions. Further frames are dropped and counted.
HELD_FRAMES = 20_000
# Large enough for the TCP bursts of three hosts while this process is descheduled.
RECEIVE_BYTES = 4 << 20


@dataclass
class Rule:
    """The faults of one direction. Each frame gets its own random delay, so jitter reorders frames."""

    loss_rate: float = 0.0
    delay_ms: float = 0.0
    # The maximum of a uniformly distributed extra delay.
    jitter_ms: float = 0.0
    cut: bool = False


@dataclass
class Count:
    """Frame counters of one direction. `overtook` counts frames that were scheduled ahead of an earlier one."""

    passed: int = 0
    lost: int = 0
    cut: int = 0
    overtook: int = 0
    overflowed: int = 0


@dataclass
class Direction:
    rng: random.Random
    rule: Rule = field(default_factory=Rule)
    count: Count = field(default_factory=Count)
    # The latest delivery time of all frames scheduled so far.
    latest: float = 0.0


class Switch:
    """A running switch over the ports of `hosts`, for the tests: `switch.set(0, 2, cut=True)`."""

    def __init__(self, hosts, seed: str):
        self.size = len(hosts.ports)
        self.child = subprocess.Popen(
            [sys.executable, __file__, seed, *hosts.ports], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self.counts()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.child.stdin.close()
        self.child.wait(10)
        self.child.stdout.close()

    def command(self, what: dict) -> dict[tuple[int, int], Count]:
        self.child.stdin.write(json.dumps(what) + "\n")
        self.child.stdin.flush()
        response = self.child.stdout.readline()
        assert response, "the switch has ended; see its standard error"
        return {(source, target): Count(**count) for source, target, count in json.loads(response)}

    def set(self, source: int, target: int, **rule):
        """Changes the named fields of one direction's rule, for every frame that comes from now on."""
        self.command({"from": source, "to": target, "rule": rule})

    def set_all(self, **rule):
        for source in range(self.size):
            for target in range(self.size):
                if source != target:
                    self.set(source, target, **rule)

    def counts(self) -> dict[tuple[int, int], Count]:
        """The counters since the start, keyed by (source, target)."""
        return self.command({})


class Fabric:
    """The forwarding loop, which runs in the child process."""

    def __init__(self, seed: str, names: list[str]):
        self.ports = [packet_socket(name) for name in names]
        self.directions = {
            (source, target): Direction(random.Random(f"{seed} {source} {target}"))
            for source in range(len(names)) for target in range(len(names)) if source != target
        }
        # (due, order of arrival, direction, frame)
        self.held: list[tuple[float, int, tuple[int, int], bytes]] = []
        self.arrivals = 0

    def run(self, commands, responses):
        selector = selectors.DefaultSelector()
        for source, port in enumerate(self.ports):
            selector.register(port, selectors.EVENT_READ, source)
        selector.register(commands, selectors.EVENT_READ, None)
        while True:
            wait = max(0.0, self.held[0][0] - time.monotonic()) if self.held else None
            for key, _ in selector.select(wait):
                if key.data is not None:
                    self.receive(key.data)
                elif line := commands.readline():
                    print(json.dumps(self.obey(json.loads(line))), file=responses, flush=True)
                else:
                    return
            self.release()

    def obey(self, command: dict) -> list:
        if "rule" in command:
            direction = self.directions[command["from"], command["to"]]
            direction.rule = Rule(**{**asdict(direction.rule), **command["rule"]})
        return [(*pair, asdict(direction.count)) for pair, direction in self.directions.items()]

    def receive(self, source: int):
        now = time.monotonic()
        for _ in range(BURST):
            try:
                frame = self.ports[source].recv(65_536)
            except BlockingIOError:
                return
            # Hosts have static ARP entries, so only unicast frames to a host need forwarding.
            pair = (source, frame[5] - 1)
            if len(frame) >= ETH_HLEN and frame[0] == 2 and pair in self.directions:
                self.take(pair, frame, now)

    def take(self, pair: tuple[int, int], frame: bytes, now: float):
        direction = self.directions[pair]
        rule, count, rng = direction.rule, direction.count, direction.rng
        if rule.cut:
            count.cut += 1
        elif rng.random() < rule.loss_rate:
            count.lost += 1
        elif len(self.held) >= HELD_FRAMES:
            count.overflowed += 1
        else:
            due = now + (rule.delay_ms + rng.uniform(0, rule.jitter_ms)) / 1_000
            count.overtook += due < direction.latest
            direction.latest = max(direction.latest, due)
            heapq.heappush(self.held, (due, self.arrivals, pair, frame))
            self.arrivals += 1

    def release(self):
        now = time.monotonic()
        while self.held and self.held[0][0] <= now:
            _, _, pair, frame = heapq.heappop(self.held)
            try:
                self.ports[pair[1]].send(frame)
                self.directions[pair].count.passed += 1
            except OSError:
                # The port's queue is full, or its host is gone: as on any switch the frame is lost.
                self.directions[pair].count.overflowed += 1


def packet_socket(card: str) -> socket.socket:
    """A raw socket that receives and sends all frames of an interface."""
    port = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    port.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BYTES)
    port.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
    port.bind((card, ETH_P_ALL))
    port.setblocking(False)
    return port


if __name__ == "__main__":
    Fabric(sys.argv[1], sys.argv[2:]).run(sys.stdin, sys.stdout)
