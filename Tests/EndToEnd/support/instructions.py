"""Counts a node's instructions with callgrind. Unlike times, they do not depend on the load of the machine."""

import platform
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from support.cluster import Node

# Timers and gossip run by the clock, so their cost depends on the duration of a run and not on its requests.
UNCOUNTED = "$s6Server5ShellC13checkWarnings*F", "$s6Server5ShellC15announceMembers*F", "$s6EngineAAV4tick*F", "$s9Transport14DatagramSocketC5ready*F"


def require():
    if not shutil.which("valgrind") or platform.machine() != "x86_64":
        pytest.skip("this needs valgrind on x86-64: apt-get install valgrind")


def counting(directory: Path) -> list[str]:
    """The prefix for the command of a node whose instructions are counted."""
    return ["valgrind", "--tool=callgrind", f"--callgrind-out-file={directory}/profile.%p", "--instr-atstart=no", "--vgdb-poll=1000",
            *(f"--toggle-collect={function}" for function in UNCOUNTED), "--collect-atstart=yes"]


def control(node: Node, *command: str):
    subprocess.run(["vgdb", f"--pid={node.pid}", "--max-invoke-ms=0", *command], check=True, capture_output=True, timeout=120)


def last_profile(node: Node) -> Path:
    """The profile of the latest `count`, for `callgrind_annotate`."""
    return max(node.log_path.parent.glob(f"profile.{node.pid}.*"), key=lambda path: int(path.suffix[1:]))


def count(node: Node, work: Callable[[], None]) -> int:
    """The instructions of all of the node's threads during `work`. The instrumentation must be on."""
    control(node, "zero")
    work()
    control(node, "dump")
    return int(re.search(r"^totals: (\d+)", last_profile(node).read_text(errors="replace"), re.MULTILINE)[1])


def instructions(node: Node, work: Callable[[], None]) -> int:
    """The instructions of a second call of `work`. The first call fills the node's caches."""
    control(node, "instrumentation", "on")
    work()
    counted = count(node, work)
    control(node, "instrumentation", "off")
    return counted
