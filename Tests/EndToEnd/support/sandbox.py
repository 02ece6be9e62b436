"""Runs a page of the documentation in its sandbox. test_docs.py describes the format."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from programs import pages
from support.cluster import SUITE, clean_environment, hypha_binary


def run_page(path: Path, tab: str = "") -> subprocess.CompletedProcess:
    if reason := pages.sandbox_problem():
        assert not os.environ.get("HYPHA_REQUIRE_NAMESPACES"), reason
        pytest.skip(reason)
    return subprocess.run([sys.executable, "-m", "programs.pages", path, tab], cwd=SUITE,
                          env=clean_environment(HYPHA_BIN=hypha_binary()),
                          stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
                          timeout=600)
