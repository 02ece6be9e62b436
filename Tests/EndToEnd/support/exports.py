"""Runs `hypha data export` and `hypha data import` for a `Secured` cluster."""

import json
from pathlib import Path

from support.commands import succeeded
from support.durable import data_command
from support.world import settle


def export(cluster, file: Path, *flags: str) -> Path:
    file.write_text(succeeded(data_command("export", cluster[0].data, "--key-file", cluster.key_file, *flags)))
    return file


def load(cluster, file: Path, *flags: str, at: int = 0, status: int = 0) -> dict:
    """Imports a file. Returns the counts, and the names of the omissions as `report`."""
    done = data_command("import", file, "--json", "--key-file", cluster.key_file, "--node", cluster.url(at), *flags)
    assert done.returncode == status, done.stderr
    settle(list(cluster))
    return json.loads(done.stdout) | {"report": done.stderr}
