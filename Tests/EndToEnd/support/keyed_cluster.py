"""The SDK's `LocalCluster`, which can be partitioned, with a cluster key: every request needs a token."""

from pathlib import Path

from hypha_cluster import Client
from hypha_cluster.testing import LocalCluster, eventually

from support.commands import hypha, succeeded


class KeyedCluster(LocalCluster):
    """Three nodes with data directories. `client` has the operator's token."""

    def __init__(self, directory: Path):
        directory.mkdir(parents=True, exist_ok=True)
        key = directory / "cluster.key"
        key.write_text(succeeded(hypha("key", "new")))
        self.operator_token = succeeded(hypha("key", "show", "--token", "--key-file", str(key))).strip()
        super().__init__(directory, flags=["--key-file", str(key)])

    def _client(self, nodes, agent, retry_timeout) -> Client:
        return self._cleanup.enter_context(Client([node.url for node in nodes], agent=agent, token=self.operator_token))

    def _settle(self):
        for node in self.nodes:
            if node.is_running:
                expected = sum(other.is_running and other not in node._unreachable for other in self.nodes)
                with Client(node.url, token=self.operator_token, retry_timeout=0) as client:
                    eventually(lambda: client.request("GET", "/health") and client.request("GET", "/api/cluster")["reachable"] == expected,
                               f"{node.name} reaches {expected} nodes", timeout=60)

    def token(self, agent: str) -> str:
        """A token with the role `agent`, which all running nodes know."""
        copies = sum(node.is_running for node in self.nodes)
        return self.client.request("POST", "/api/access/tokens", {"subject": agent}, params={"ack": f"mem:{copies}"})["token"]

    def urls_from(self, first: int) -> list[str]:
        return self.urls[first:] + self.urls[:first]

    def agent(self, name: str, at: int = 0, *, fails_over: bool = True) -> Client:
        """A client with the agent's own token, which starts at one node."""
        return self._cleanup.enter_context(Client(self.urls_from(at) if fails_over else self.urls[at], token=self.token(name)))
