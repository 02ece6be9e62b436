"""The releases since the promise of compatibility, and the sources and the binary of the previous one.

A release's section of CHANGELOG.md records its commit, as in "Commit: `0123abc…`".
"""

import contextlib
import fcntl
import functools
import os
import re
import shutil
import subprocess
from pathlib import Path

from support.cluster import ROOT

FIRST = "0.3.0"
CACHE = ROOT / ".build-releases"


def number(release: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", release)[:3])


def current(sources: Path = ROOT) -> str:
    return re.search(r'let version = "(.+)"', (sources / "Sources/Node/Server/Release.swift").read_text())[1]


def commits() -> dict[str, str | None]:
    """The releases in the changelog, oldest first. A release that is not yet made has no commit."""
    sections = re.findall(r"^## (\d+\.\d+\.\d+)(.*?)(?=^## |\Z)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE | re.DOTALL)
    return {release: next(iter(re.findall(r"Commit: `([0-9a-f]{7,40})`", text)), None)
            for release, text in reversed(sections) if number(release) >= number(FIRST)}


def previous() -> str:
    return max((release for release in commits() if number(release) < number(current())), key=number)


@contextlib.contextmanager
def _locked():
    CACHE.mkdir(exist_ok=True)
    with open(CACHE / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def previous_sources() -> Path:
    """A copy of the previous release's tree."""
    release = previous()
    commit = commits()[release]
    assert commit, f"add the line Commit: `HASH` to the section {release} of CHANGELOG.md"
    with _locked():
        if not (CACHE / commit).exists():
            archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True)
            assert archive.returncode == 0, f"this clone lacks the commit {commit} of {release}; run `git fetch --unshallow --tags`"
            partial = CACHE / "partial"
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir()
            subprocess.run(["tar", "-x", "-C", partial], input=archive.stdout, check=True)
            partial.rename(CACHE / commit)
    assert (found := current(CACHE / commit)) == release, f"the commit {commit} is of {found}; correct it in the section {release} of CHANGELOG.md"
    return CACHE / commit


@functools.cache
def previous_binary() -> str:
    """HYPHA_PREVIOUS_BIN, or else a build of the previous release, which takes long the first time."""
    if named := os.environ.get("HYPHA_PREVIOUS_BIN"):
        return str(Path(named).resolve())
    sources = previous_sources()
    with _locked():
        subprocess.run(["swift", "build", "-c", "release", "--product", "hypha"], cwd=sources, check=True)
    return str(sources / ".build/release/hypha")
