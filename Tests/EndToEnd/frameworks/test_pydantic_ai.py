"""Runs the tests of `hypha_cluster.pydantic_ai`, and Pydantic AI's conformance suite, in the frameworks' environment."""

import subprocess

from support import environments
from support.cluster import ROOT, SUITE, clean_environment, hypha_binary


def test_the_capability_passes_its_tests_and_the_conformance_suite(tmp_path):
    command = [environments.require("frameworks"), "-m", "pytest", "--noconftest", "-q", "--tb=short", f"--basetemp={tmp_path}",
               "programs/pydantic_ai_conformance.py", "programs/pydantic_ai_checks.py", "programs/pydantic_ai_conversations.py"]
    environment = clean_environment(HYPHA_BIN=hypha_binary(), PYTHONPATH=str(ROOT / "Clients/python/src"))
    result = subprocess.run(command, cwd=SUITE, env=environment, capture_output=True, text=True, timeout=900)
    assert result.returncode == 0 and "skipped" not in result.stdout, result.stdout[-12_000:] + result.stderr[-2_000:]
