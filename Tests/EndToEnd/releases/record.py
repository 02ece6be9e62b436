"""Records the fixtures of the release that is checked out and built. CONTRIBUTING.md says when.

    PYTHONPATH=Tests/EndToEnd .venv/bin/python -m releases.record
"""

import os
import sys
import tempfile
from pathlib import Path

from support import releases
from support.compatibility.fixture import FOLDER, SUFFIX, Fixture, archives
from support.compatibility.messages import record_messages
from support.compatibility.recording import BEGINNING, carry_forward, record


def main(directory: Path):
    release = releases.current()
    if releases.commits().get(release):
        sys.exit(f"{release} is released, so its fixtures must not change; set the next version in Release.swift")
    # Nodes call the stored addresses of their peers, which must not be those of another test's nodes.
    os.environ["HYPHA_TEST_PORTS"] = "7300-7399"
    fixtures = {release: record(directory)}
    manifest = fixtures[release].manifest
    if manifest["release"] != release:
        sys.exit(f"the binary is {manifest['release']}, but the sources are {release}; build them first")
    for name, archive in archives().items():
        earlier = Fixture.unpack(archive, directory / name)
        if earlier.manifest["cluster_version"] == manifest["cluster_version"] - 1:
            carry_forward(earlier, directory / f"upgrading-{name}")
            fixtures[f"{earlier.manifest['release']}-in-{release}"] = earlier
    for name, fixture in fixtures.items():
        fixture.pack(archive := FOLDER / (name + SUFFIX))
        print(f"{archive}: {archive.stat().st_size // 1_024} KiB")
    record_messages(release, directory / "messages", BEGINNING)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
