"""Runs `hypha` commands and checks their exit status."""

import json
import shlex
import subprocess

from support.cluster import LOOPBACK, clean_environment, free_ports, hypha_binary


def hypha(*arguments: str, seconds: float = 30, **variables: str) -> subprocess.CompletedProcess:
    return subprocess.run([hypha_binary(), *arguments], capture_output=True, text=True, timeout=seconds,
                          stdin=subprocess.DEVNULL, env=clean_environment(**variables))


def succeeded(done: subprocess.CompletedProcess) -> str:
    assert done.returncode == 0, f"{done.args} exited with {done.returncode}: {done.stdout}{done.stderr}"
    return done.stdout


class Terminal:
    """Runs command lines with HYPHA_NODES set. The first of those nodes is always down."""

    def __init__(self, node, **variables: str):
        self.dead = f"{LOOPBACK}:{free_ports(1)}"
        self.nodes = f"{self.dead},{node.url}"
        self.variables = variables

    def run(self, line: str):
        return hypha(*shlex.split(line), HYPHA_NODES=self.nodes, **self.variables)

    def rows(self, line: str) -> list[list[str]]:
        return [row.split() for row in succeeded(self.run(line)).splitlines()]

    def values(self, line: str) -> list[dict]:
        return [json.loads(row) for row in succeeded(self.run(f"{line} --json")).splitlines()]

    def error(self, line: str) -> str:
        done = self.run(line)
        assert done.returncode != 0, done.stdout
        return done.stderr
