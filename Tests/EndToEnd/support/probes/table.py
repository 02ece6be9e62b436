"""The table of probes, keyed by the section and the first column of a row of docs/reference/limits.md."""

from collections.abc import Callable
from dataclasses import dataclass

from support.cluster import ROOT

Row = tuple[str, str]


@dataclass(frozen=True)
class Probe:
    """`flags` are passed to `hypha serve`. The node can have a `peer`, a data directory (`durable`), a cluster key
    (`keyed`), a limit on `open_files`, and a `shifted_clock` for `Target.advance`.

    A `slow` probe needs more than a few seconds, so it runs only in the soak test and the benchmark.
    """

    run: Callable
    rows: tuple[Row, ...]
    slow: bool = False
    flags: tuple[str, ...] = ()
    peer: bool = False
    durable: bool = False
    keyed: bool = False
    shifted_clock: bool = False
    open_files: int | None = None

    @property
    def name(self) -> str:
        return self.run.__name__


PROBES: list[Probe] = []
UNREACHABLE: dict[Row, str] = {}


class Section:
    """A section of the page. Call it as a decorator with the rows that a probe covers and the options of `Probe`."""

    def __init__(self, title: str):
        self.title = title

    def __call__(self, *rows: str, **options):
        def register(run):
            PROBES.append(Probe(run, tuple((self.title, row) for row in rows), **options))
            return run

        return register

    def unreachable(self, reason: str, *rows: str):
        UNREACHABLE.update({(self.title, row): reason for row in rows})


def documented_rows(containing: str = "") -> list[Row]:
    rows, section = [], ""
    for line in (ROOT / "docs/reference/limits.md").read_text().splitlines():
        if line.startswith("## "):
            section = line.removeprefix("## ")
        elif line.startswith("| "):
            what, limit = (cell.strip() for cell in line.split("|")[1:3])
            if limit != "limit" and containing in line:
                rows.append((section, what))
    return rows
