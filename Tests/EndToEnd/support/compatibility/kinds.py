"""Compares the kinds of stored data that the sources declare with those in a release's fixtures."""

import json
import re
from pathlib import Path

from support.cluster import ROOT
from support.compatibility.fixture import Fixture
from support.durable import ENTRY, HEAD_BYTES, records

PART = 4
EXEMPT = {
    "document imported": "no node reads it",
    "record forked": "only a clone of a running process causes it",
    "entry lost": "it has no body, and needs a loss of data",
    "part entries": "its contents are stored as entry records",
    "file *.tmp": "a start deletes it unread",
    "file quarantine/": "no node reads it",
    "file replaced-…/": "no node reads it",
}


def source(name: str) -> str:
    return next((ROOT / "Sources").rglob(name)).read_text()


def cases(text: str) -> dict[str, int]:
    """The raw values of the first `enum Kind` in a Swift file."""
    body = re.search(r"enum Kind: UInt8.*?\{(.*?)\}", re.sub(r"//.*", "", text), re.DOTALL)[1]
    found, number = {}, -1
    for name, given in re.findall(r"(\w+)(?: = (\d+))?", re.sub(r"\bcase\b", "", body)):
        found[name] = number = int(given or number + 1)
    return found


def stored_numbers(folder: Path) -> dict[str, set[int]]:
    found = {"record": set(), "entry": set(), "part": set()}
    for path in [*folder.rglob("log-*"), *folder.rglob("state-*")]:
        content = path.read_bytes()
        for record in records(path):
            body = content[record.start + HEAD_BYTES + 1:record.end]
            found["record"].add(record.kind)
            if record.kind == PART:
                found["part"].add(body[0])
            elif record.kind == ENTRY:
                # The kind follows the log's id and a varint.
                found["entry"].add(body[next(at for at in range(8, 18) if body[at] < 0x80) + 1] & 0x3F)
    return found


def missing(fixture: Fixture) -> list[str]:
    swift = "".join(path.read_text() for path in (ROOT / "Sources").rglob("*.swift"))
    lines = [json.loads(line) for line in (fixture.folder / "export.ndjson").read_text().splitlines()]
    documents = {document["name"].partition("/")[0] for line in lines for document in line.get("documents", [])}
    documents |= {line["name"] for line in lines if line["kind"] == "omitted"}
    # The export has no line for the first of these, and only the node without a key has the others.
    logs = b"".join(path.read_bytes() for pattern in ("log-*", "state-*") for path in (fixture.folder / "plain").glob(pattern))
    documents |= {kind for kind in ("context-expiry", "overflow", "erasure") if f"{kind}/".encode() in logs}
    present = {f"document {kind}": kind in documents for kind in re.findall(r'(?<!ReconcileQueue\()DocumentKind\(rawValue: "(.+?)"', swift)}
    declared = {
        "record": cases(source("Record.swift")),
        "part": cases(source("Snapshot.swift")),
        "entry": {name: int(number) for name, number in re.findall(r"let (\w+) = EntryKind\(rawValue: (\d+)", swift)},
    }
    for family, numbers in stored_numbers(fixture.folder).items():
        present |= {f"{family} {name}": number in numbers for name, number in declared[family].items()}
    table = (ROOT / "docs/internals/store.md").read_text().partition("## Files")[2].partition("\n## ")[0]
    for name in re.findall(r"`(.+?)`", " ".join(re.findall(r"^\| (`.+?) \|", table, re.MULTILINE))):
        present[f"file {name}"] = any(fixture.folder.glob("*/" + name.replace("…", "*")))
    assert {*EXEMPT, "document task", "part begin"} <= present.keys(), "a declaration has changed its form; adapt the patterns above"
    return sorted(kind for kind, is_present in present.items() if not is_present and kind not in EXEMPT)
