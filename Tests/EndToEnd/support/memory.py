"""Measures the memory, the descriptors and the files of a process."""

import contextlib
import os
from pathlib import Path


def resident_bytes(pid: int) -> int:
    with open(f"/proc/{pid}/status") as status:
        return next(int(line.split()[1]) * 1_024 for line in status if line.startswith("VmRSS:"))


def open_descriptors(pid: int) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))


def disk_bytes(directory: Path) -> int:
    """The space that a directory takes, while a process may be deleting files in it."""
    total = 0
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total
