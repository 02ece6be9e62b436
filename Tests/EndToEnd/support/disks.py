"""Small file systems in memory, and another program that fills them. Requires root."""

import contextlib
import os
import subprocess
from pathlib import Path

import pytest


@pytest.fixture
def make_disk(tmp_path):
    """A factory for empty file systems that end with the test: `make_disk("24m")`. Request it before the cluster."""
    if os.geteuid() != 0:
        pytest.skip("mounting needs root")
    with contextlib.ExitStack() as stack:
        def make(size: str) -> Path:
            there = tmp_path / f"disk{len(list(tmp_path.glob('disk*')))}"
            there.mkdir()
            mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size},mode=700", "hypha-test", there],
                                     capture_output=True, text=True)
            if mounted.returncode:
                assert not os.environ.get("HYPHA_REQUIRE_NAMESPACES"), mounted.stderr
                pytest.skip(f"`mount` is not permitted: {mounted.stderr.strip()}")
            # Unmount lazily, because a failed test may have left a process running there.
            stack.callback(subprocess.run, ["umount", "--lazy", there], check=True)
            return there

        yield make


def fill(disk: Path) -> Path:
    """Takes all free space of a file system, and returns the file that holds it."""
    with open(disk / "filler", "ab", buffering=0) as filler, contextlib.suppress(OSError):
        for _ in range(1 << 16):
            filler.write(bytes(1 << 16))
    return disk / "filler"


def warnings(node) -> dict[str, str]:
    """The messages of a node's warnings, by their codes."""
    return {warning["code"]: warning["message"] for warning in node.get("/health").json()["warnings"]}
