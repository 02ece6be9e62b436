"""Runs the swarm of the README, word for word."""

import contextlib
import re
import subprocess
import sys
from collections.abc import Iterator

from support.cluster import ROOT, clean_environment
from support.keyed_cluster import KeyedCluster


@contextlib.contextmanager
def swarm(cluster: KeyedCluster, **places: int) -> Iterator[dict[str, subprocess.Popen]]:
    """Starts a process for each agent, with its own token. `places` has the index of each one's first node."""
    program = cluster.directory / "swarm.py"
    program.write_text(re.search(r'```python title="swarm.py"\n(.*?)```', (ROOT / "README.md").read_text(), re.DOTALL)[1])
    tokens = {name: cluster.token(name) for name in places}
    agents = {name: subprocess.Popen([sys.executable, program, name, *cluster.urls_from(at)], env=clean_environment(HYPHA_TOKEN=tokens[name]))
              for name, at in places.items()}
    try:
        yield agents
    finally:
        for agent in agents.values():
            agent.kill()
            agent.wait()
