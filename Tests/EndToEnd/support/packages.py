"""Builds packages from an existing binary."""

import subprocess
from pathlib import Path

from support.cluster import ROOT, clean_environment

# The default levels take a minute.
FAST_COMPRESSION = {"XZ_OPT": "-0", "DPKG_DEB_COMPRESSOR_LEVEL": "0"}


def build(kind: str, binary: str | Path, folder: Path, sources: Path = ROOT) -> Path:
    """Builds the `deb`, `archive` or `wheel` into an empty folder, with the unit, settings and scripts of `sources`."""
    subprocess.run(["bash", sources / "Packaging/build.sh", "--binary", binary, "--only", kind, folder],
                   env=clean_environment(**FAST_COMPRESSION), check=True, timeout=600)
    [package] = folder.iterdir()
    return package
