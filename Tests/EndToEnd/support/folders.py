"""Runs `hypha run` on a folder of programs."""

import re
import shlex
import subprocess
import sys
import textwrap
from pathlib import Path

from support.cluster import clean_environment, hypha_binary, poll

GUIDE = Path(__file__).parents[3] / "docs/guides/workers.md"


def runner_token_commands(subject: str) -> list[list[str]]:
    """The arguments of the guide's two commands, which define a runner's role and create its token."""
    commands = re.search(r"```sh\n(hypha role set runner.*?) > worker\.token", GUIDE.read_text(), re.DOTALL)[1]
    commands = commands.replace("\\\n", "").replace(" --data /var/lib/hypha", "").replace("create workers", f"create {subject}")
    return [shlex.split(line)[1:] for line in commands.splitlines()]


class Folder:
    """A folder with `hypha run`."""

    def __init__(self, path, cluster, *more: str, files: dict[str, str] | None = None, **variables: str):
        self.path, self.cluster = path, cluster
        path.mkdir()
        for name, text in (files or {}).items():
            self.add(name, text)
        self.log = path.parent / "run.log"
        self.process = subprocess.Popen(
            [hypha_binary(), "run", str(path), "--node", ",".join(node.url for node in cluster), *more,
             *([] if "--python" in more else ["--python", sys.executable])],
            stdout=subprocess.DEVNULL, stderr=open(self.log, "w"), env=clean_environment(**variables))

    def lines(self, name: str) -> list[str]:
        """The lines of a file that an agent writes."""
        return (self.path / name).read_text().splitlines() if (self.path / name).exists() else []

    def add(self, name: str, text: str, mode: int | None = None):
        mode = mode or (0o755 if text.lstrip().startswith("#!") else 0o644)
        # At once, as an editor saves it.
        new = self.path / f".{name}"
        new.write_text(textwrap.dedent(text).lstrip())
        new.chmod(mode)
        new.rename(self.path / name)

    def ask(self, node, agent: str, input, wait_ms: int = 10_000):
        def known():
            return agent in [one["name"] for one in node.get("/compat/aethermind/api/agents").json()]
        poll(known, 10, f"{node.name} knows {agent}; the log:\n{self.log.read_text()}")
        run = node.post(f"/api/agents/{agent}/execute?wait_ms={wait_ms}", {"input": input}).json()
        assert run["status"] == "completed", (run, self.log.read_text())
        return run["output"]

    def stop(self):
        self.process.terminate()
        assert self.process.wait(45) == 0
