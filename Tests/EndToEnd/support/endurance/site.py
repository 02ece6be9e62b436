"""The cluster of an endurance run: three machines with a key, TLS and limits that fit the run's duration."""

import random
from collections.abc import Callable
from dataclasses import dataclass

from hypha_cluster import AsyncClient, Client

from support.callers import operator_token
from support.cluster import poll
from support.commands import hypha, succeeded
from support.machines import PORT, Machine
from support.netns import Hosts

# This only ends a hang.
PATIENCE_S = 180


@dataclass(frozen=True)
class Plan:
    """The periods and the limits grow with the duration, so that every run reaches the limits in its first half."""

    seed: int
    seconds: int

    @property
    def interval_s(self) -> float:
        """The time from one fault to the next."""
        return max(self.seconds / 40, 45)

    @property
    def keep_s(self) -> int:
        """The retention of finished executions, of chats, and of the topics that have a policy."""
        return max(self.seconds // 12, 60)

    @property
    def grace_s(self) -> int:
        """How long an upload is kept without a reference."""
        return max(self.keep_s // 2, 90)

    @property
    def blob_bytes(self) -> int:
        return self.keep_s * 128 * 1_024

    @property
    def spared(self) -> int:
        """The index of the node that is never killed, because a restart would hide a leak. It is still partitioned."""
        return random.Random(f"{self.seed} plan").randrange(3)

    @property
    def flags(self) -> list[str]:
        # A full archive drops events that a policy would keep, so it has space for over one and a half times `keep_s` of the load.
        limits = {"log-bytes": "2MiB", "documents-bytes": "32MiB", "history-bytes": f"{self.keep_s * 96}KiB", "blob-bytes": self.blob_bytes,
                  "keep-finished": f"{self.keep_s}s", "blob-grace": f"{self.grace_s}s"}
        return [word for name, value in limits.items() for word in (f"--{name}", str(value))]


class Site:
    """Clients have to trust the certificate in `authority` before their first request."""

    def __init__(self, plan: Plan, hosts: Hosts, make_machine: Callable[..., Machine]):
        self.plan, self.hosts = plan, hosts
        key = succeeded(hypha("key", "new")).strip()
        self.urls = [f"https://{address}:{PORT}" for address in hosts.client_addresses[:3]]
        peers = [f"{address}:7946" for address in hosts.peer_addresses[:3]]
        self.nodes = [
            make_machine(index, "--http", f"127.0.0.1:5000,{url.removeprefix('https://')}", "--gossip", peer, "--cluster-size", "3",
                         "--join", ",".join(other for other in peers if other != peer), *plan.flags, key=key, profile="lan")
            for index, (url, peer) in enumerate(zip(self.urls, peers))
        ]
        self.tokens = {"operator": operator_token(key)}
        self.wait_for_sides(self.nodes)
        self.authority = self.nodes[0].request("GET", "/authority.pem").text

    def wait_for_sides(self, *sides: list[Machine]):
        """Waits until each node is healthy, and reaches exactly the nodes of its side."""
        for side in sides:
            for node in side:
                poll(lambda: node.health()["status"] == "ok" and node.request("GET", "/api/cluster").json()["reachable"] == len(side),
                     PATIENCE_S, f"{node.name} is healthy and reaches {len(side)} nodes", every=0.5)

    def prepare(self, agents: list[str], expiring_topics: list[str]):
        """Creates a token with the role `agent` for each name, and a retention policy for each topic."""
        with self.observer(0) as operator:
            for name in agents:
                self.tokens[name] = operator.request("POST", "/api/access/tokens", {"subject": name}, params={"ack": 3})["token"]
            for topic in expiring_topics:
                operator.request("PUT", f"/api/retention/{topic}", {"max_age_ms": self.plan.keep_s * 1_000}, params={"ack": 3})

    def login(self, name: str, first: int) -> tuple[str, list[str]]:
        """An agent's token, and the URLs of all nodes."""
        return self.tokens[name], self.urls[first % 3:] + self.urls[:first % 3]

    def client(self, name: str, first: int) -> AsyncClient:
        token, urls = self.login(name, first)
        return AsyncClient(urls, agent=name, token=token, retry_timeout=PATIENCE_S)

    def observer(self, index: int) -> Client:
        """The operator's client for one node. It does not fail over, so it shows the data of that node."""
        return Client(self.urls[index], token=self.tokens["operator"])
