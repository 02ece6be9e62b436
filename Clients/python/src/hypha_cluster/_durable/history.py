"""The entries of a journal, folded into operations, and the parts of them that a replay has yet to reach.

A name is a path such as `gather#1.0/pay:ann#2`. Each segment has a label, an optional key and a count. A segment that has
several scopes inside it adds the scope's number after a dot.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from .interface import Entry

WAITS = ("call", "sleep", "receive", "question")
#: The beginning of the names of the markers that make an operator's `accept` permanent.
ACCEPTED = "accepted@"
#: The same for the markers that list `Firings`.
TIMERS = "timers@"
#: The same for the markers that give a displaced outcome its new position.
MOVED = "moved@"


class Firings(NamedTuple):
    """Timers with one label and consecutive numbers that have fired in a row."""

    #: The last outcome that the function had received, and the number of operations that it had started.
    after: str
    operations: int
    label: str
    first: int
    last: int

    def is_continued_by(self, other: Firings) -> bool:
        return other == self._replace(first=self.last + 1, last=other.last)


@dataclass
class Record:
    """All entries with one name."""

    entry: Entry
    #: The index of the entry that lets the function continue: its outcome, or the beginning of a detached call.
    position: int
    #: The version of the code that has begun it.
    version: str | None

    @property
    def name(self) -> str:
        return str(self.entry["name"])

    @property
    def status(self) -> str:
        return str(self.entry["status"])

    @property
    def metadata(self) -> dict[str, Any]:
        return self.entry.get("metadata") or {}

    @property
    def is_adopted(self) -> bool:
        """It comes from another journal, and is not a part of this one."""
        return self.position < 0

    @property
    def has_outcome(self) -> bool:
        return self.entry["status"] not in ("open", "abandoned")

    @property
    def may_have_effect(self) -> bool:
        """Whether it is a step or a call that a handler could have to undo."""
        is_work = self.entry["kind"] in ("step", "call") and not self.metadata.keys() & {"listens", "no_effect"}
        return is_work and (self.status in ("completed", "abandoned") or "detached" in self.entry)

    @property
    def is_deliverable(self) -> bool:
        """The winner of a race is the function's own decision, so it is not delivered."""
        return "winner" not in self.metadata if self.has_outcome else self.status == "open" and "detached" in self.entry


def lineage(name: str) -> Iterator[tuple[str, str]]:
    """Yields an operation and those around it, from the outermost, each with the path of its scope."""
    path = ""
    for segment in name.split("/"):
        label, _, count = segment.partition("#")
        yield path, f"{path}{label}#{count.partition('.')[0]}"
        path += f"{segment}/"


def has_key(name: str) -> bool:
    return ":" in name.rpartition("/")[2]


def without_keys(name: str) -> str:
    return re.sub(r":[^#]*", ":", name)


def _decision(status: str, value: Any) -> tuple[str, Any]:
    """An outcome, without the author and the time of an approval."""
    is_approval = isinstance(value, dict) and "approved" in value
    return status, (value["approved"], value.get("data")) if is_approval else value


def differs_by_random_key(name: str, other: str) -> bool:
    """Whether `name` has a key that `other` lacks, and that looks like a UUID, a random number or a time."""
    own, others = (set(re.findall(r":([^#~]*)", it)) for it in (name, other))
    return any(re.search(r"[0-9a-f]{8}|\d\.\d{6}", key) for key in own - others)


class History:
    """Its user holds the run's lock."""

    def __init__(self, entries: Sequence[Entry], version: str | None) -> None:
        self.version = version
        self.records: dict[str, Record] = {}
        self.length = 0
        self.restart: Entry | None = None
        #: The operations that Retry has removed. They may begin again although later ones are recorded.
        self.reset: set[str] = set()
        #: By name, the last records of the steps among those.
        self.reset_steps: dict[str, Record] = {}
        #: By name, the idempotency keys of the steps that continue those of another journal.
        self.adopted_keys: dict[str, str] = {}
        #: The aliases that steps have taken. See `keys`.
        self.aliases: set[str] = set()
        #: The operations that have others recorded inside them.
        self.parents: set[str] = set()
        #: By name, the arguments that an operator has accepted instead of the recorded ones.
        self.accepted_arguments: dict[str, str] = {}
        #: By the outcome that they have followed.
        self.firings: dict[str, list[Firings]] = {}
        #: The positions between removed records and their `reset` entries, in ascending order.
        self._after_removed: list[range] = []
        self._excused: set[str] = set()
        #: By name, the approvals that a fork requests again, each with its outcome in the original.
        self._originals: dict[str, Record] = {}
        self._writing_version: str | None = None
        for entry in entries:
            self.apply(entry)
        #: The number of entries that earlier runs have written.
        self.inherited = self.length
        runs = [entry["kind"] for entry in entries if entry["kind"] in ("attempt", "accept")]
        #: An operator has told this run to tolerate mismatches.
        self.is_accepting = runs[-1:] == ["accept"]
        #: The records that the function is expected to come across, and has not yet.
        self.unreplayed = {name: record for name, record in self.records.items() if self._is_expected(record)}
        #: By the path of a scope: its operations that the function must still create, each with the first record in it.
        self.unreached: dict[str, dict[str, Record]] = {}
        for record in self.unreplayed.values():
            for path, name in lineage(record.name):
                # Operations with a key may come in any order, or not at all.
                if not has_key(name) or self.is_of_other_code(record):
                    self.unreached.setdefault(path, {}).setdefault(name, record)
        #: By their names without the keys, the records with a key in their path that the function has not created yet.
        self.keyed: dict[str, dict[str, Record]] = {}
        for name, record in self.unreplayed.items():
            if ":" in name:
                self.keyed.setdefault(without_keys(name), {})[name] = record
        #: By the name of a `gather` or `race`, the numbers of its branches among those scopes.
        self.branches: dict[str, list[int]] = {}
        for name, _, number in (path[:-1].rpartition(".") for path in self.unreached):
            if number.isdecimal():
                self.branches.setdefault(name, []).append(int(number))

    def apply(self, entry: Entry) -> None:
        """Folds an entry as the node does (JournalEntry.swift)."""
        name, kind = entry["name"], entry["kind"]
        if isinstance(alias := (entry.get("metadata") or {}).get("alias"), str):
            self.aliases.add(alias)
        if kind == "attempt":
            self._writing_version = entry.get("version")
        elif kind == "restart":
            self.restart = entry
        elif name.startswith(ACCEPTED) and "#" not in name:
            self._excused.update(entry["value"].get("unreached", ()))
            self.accepted_arguments |= entry["value"].get("arguments", {})
        elif name.startswith(TIMERS) and "#" not in name:
            for firings in map(Firings._make, entry["value"]):
                self.firings.setdefault(firings.after, []).append(firings)
        elif name.startswith(MOVED) and "#" not in name:
            if (moved := self.records.get(entry["value"])) is not None:
                moved.position = self.length
        elif entry["status"] == "reset":
            self.firings.pop(name, None)
            if (removed := self.records.pop(name, None)) is not None:
                self.note_removal(removed)
            elif kind == "step" and name not in self.reset:
                # A fork lists the steps that it has not copied last, so any copied record may have followed them.
                self._after_removed = [range(self.length)]
            self.reset.add(name)
            if status := entry.get("metadata", {}).get("original_status"):
                self._originals[name] = Record(entry | {"status": status}, self.length, self._writing_version)
        elif (record := self.records.get(name)) is not None:
            if entry["status"] != record.status:
                record.entry = {key: it for key, it in record.entry.items() if key not in ("value", "error", "consumed")}
                record.position = record.position if record.entry.get("detached") else self.length
            record.entry |= entry
        elif kind != "accept":
            fields = entry.copy()
            fields.pop("input", None)
            fields.pop("steps", None)
            self.records[name] = Record(fields, self.length, self._writing_version)
            if "/" in name:
                self.parents.update(outer for _, outer in lineage(name) if outer != name)
        self.length += 1

    def note_removal(self, record: Record) -> None:
        if record.entry["kind"] == "step":
            self.reset_steps[record.name] = record
        start = record.position
        while self._after_removed and start <= self._after_removed[-1].stop:
            start = min(start, self._after_removed.pop().start)
        self._after_removed.append(range(start, self.length))

    def follows_removed(self, position: int) -> bool:
        """Whether the function may be unable to reach this record until it has repeated a removed operation."""
        return position < self.inherited and any(position in it for it in self._after_removed)

    def _is_expected(self, record: Record) -> bool:
        """A replay does not enter a step that has ended."""
        if record.name in self._excused or record.metadata.get("optional"):
            return False
        if "/" not in record.name and record.name.partition("#")[2].isdecimal():
            return True
        around = (self.records.get(name) for _, name in lineage(record.name) if name != record.name)
        return not any(it is not None and it.entry["kind"] == "step" and it.status != "open" for it in around)

    def is_of_other_code(self, record: Record) -> bool:
        return record.version != self.version

    def may_skip(self, record: Record) -> bool:
        """True if an operator accepts it, or if the record has followed an approval that a fork has decided differently."""
        return self.is_accepting or any(
            (new := self.records.get(name)) is not None
            and new.status != "open"
            and old.position < record.position < new.position
            and _decision(old.status, old.entry.get("value")) != _decision(new.status, new.entry.get("value"))
            for name, old in self._originals.items()
        )

    def names_within(self, operations: set[str]) -> list[str]:
        """Those of the records of these operations, and of the operations inside them."""
        names = list(self.records) if operations else []
        return [name for name in names if any(outer in operations for _, outer in lineage(name))]

    def outcome_positions(self) -> list[int]:
        return [record.position for record in self.unreplayed.values() if record.is_deliverable]

    def reach(self, path: str, name: str) -> None:
        if self.keyed and (records := self.keyed.get(pattern := without_keys(name))):
            records.pop(name, None)
            if not records:
                del self.keyed[pattern]
        if (names := self.unreached.get(path)) is not None:
            names.pop(name, None)
            if not names:
                del self.unreached[path]

    def expects_progress(self, prefix: str) -> bool:
        """Whether an earlier run has come further in the scopes with this prefix, not counting its cleanup."""
        scopes = (names for path, names in self.unreached.items() if path.startswith(prefix))
        return any(not record.entry.get("cleanup") for names in scopes for record in names.values())

    def pass_by(self, record: Record, path: str) -> None:
        """Stops expecting a record in a scope."""
        self.unreplayed.pop(record.name, None)
        for scope, name in lineage(record.name):
            if scope.startswith(path):
                self.reach(scope, name)

    def excuse(self, path: str) -> list[Record]:
        """Stops expecting the unreached operations of a scope, and returns their records and those inside them."""
        names = self.unreached.get(path, {})
        excused = [it for it in self.records.values() if any(name in names for _, name in lineage(it.name))]
        for record in excused:
            self.pass_by(record, path)
        self.unreached.pop(path, None)
        return excused
