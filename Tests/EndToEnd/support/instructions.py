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


def instructions(node: Node, work: Callable[[], None]) -> int:
    """The instructions of all of the node's threads during a second call of `work`. The first call fills its caches."""
    def control(*command: str):
        subprocess.run(["vgdb", f"--pid={node.pid}", "--max-invoke-ms=0", *command], check=True, capture_output=True, timeout=120)

    control("instrumentation", "on")
    work()
    control("zero")
    work()
    control("dump")
    control("instrumentation", "off")
    profile = max(node.log_path.parent.glob(f"profile.{node.pid}.*"), key=lambda path: int(path.suffix[1:]))
    return int(re.search(r"^totals: (\d+)", profile.read_text(errors="replace"), re.MULTILINE)[1])
