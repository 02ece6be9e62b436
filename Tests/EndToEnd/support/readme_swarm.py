"""Runs the swarm of the README, word for word, and observes it."""

import contextlib
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from hypha_cluster import Chat, Client

from support.cluster import ROOT, clean_environment, poll
from support.keyed_cluster import KeyedCluster

PATIENCE_S = 90


@contextlib.contextmanager
def running_agents(directory: Path, logins: dict[str, tuple[str, list[str]]]) -> Iterator[dict[str, subprocess.Popen]]:
    """Starts a process for each agent. `logins` has each one's token and the URLs of its nodes."""
    program = directory / "swarm.py"
    program.write_text(re.search(r'```python title="swarm.py"\n(.*?)```', (ROOT / "README.md").read_text(), re.DOTALL)[1])
    agents = {name: subprocess.Popen([sys.executable, program, name, *urls], env=clean_environment(HYPHA_TOKEN=token))
              for name, (token, urls) in logins.items()}
    try:
        yield agents
    finally:
        for agent in agents.values():
            agent.kill()
            agent.wait()


def swarm(cluster: KeyedCluster, **places: int) -> contextlib.AbstractContextManager[dict[str, subprocess.Popen]]:
    """Runs agents with tokens of their own. `places` has the index of each one's first node. It fails over to the later ones."""
    return running_agents(cluster.directory, {name: (cluster.token(name), cluster.urls[at:]) for name, at in places.items()})


def expect_messages(client: Client, agents: dict[str, subprocess.Popen], *names: str):
    """Waits until the client's node has three new messages from each of these agents."""
    lab, senders = client.chat("lab", join=False), []
    lab.read(last=0)

    def have_spoken() -> bool:
        senders.extend(message.sender for message in lab.read())
        assert all(agents[name].poll() is None for name in names), "an agent has crashed"
        return all(senders.count(name) >= 3 for name in names)

    poll(have_spoken, PATIENCE_S, f"the chat has new messages from {', '.join(names)}", every=0.2)


def expect_learning(lab: Chat):
    """Waits until 40 of the last 50 attempts use the best approach. With random choices, that chance is below one in a billion."""
    poll(lambda: sum(message.content.startswith("day-first") for message in lab.read(last=50)) >= 40,
         PATIENCE_S, "the swarm prefers day-first", every=1)
