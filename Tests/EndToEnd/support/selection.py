"""Selects the tests of `.ci/run`, and those of a slice of `.ci/soak`."""

import argparse
import re

from support.cluster import SUITE


def soak_only() -> set[str]:
    """The entries of soak_only.txt, each of the form `folder/file.py`, `folder/file.py::test` or `folder/file.py::test[case]`."""
    lines = (SUITE / "soak_only.txt").read_text().splitlines()
    return {line for line in lines if line and not line.startswith("#")}


def parse_slice(text: str) -> slice:
    """Turns "K/N" into the slice that has every Nth element, beginning with the Kth."""
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise argparse.ArgumentTypeError(f"{text} is not a slice; write K/N with K from 1 to N, such as 2/3")
    return slice(int(found[1]) - 1, None, int(found[2]))
