"""Runs the tests of `hypha_cluster.langgraph`, and LangGraph's conformance suite, in the frameworks' environment."""

import subprocess

import pytest

from support import environments
from support.cluster import ROOT, SUITE, clean_environment, hypha_binary

#: These repeat a scenario for another variant, or wait for a failure detector.
SLOW = ("partition or in_a_subgraph or options1 or nested or (async and (own_answers or resume_checks)) or "
        "(plain and (approvals or sub_agents or invalid_answer or thread_checks or global_cache or a_batch or its_middleware or parallel_streams))")


@pytest.mark.parametrize("selection", [pytest.param(f"not ({SLOW})", id="quick"), pytest.param(SLOW, id="slow", marks=pytest.mark.soak)])
def test_the_integration_of_langgraph(tmp_path, selection):
    (tmp_path / "pytest.ini").touch()
    command = [environments.require("frameworks"), "-m", "pytest", "-q", "--tb=short", "--noconftest", "-c", "pytest.ini",
               "--basetemp", "temporary", "-k", selection, *sorted(SUITE.glob("programs/langgraph*_checks.py"))]
    path = f"{ROOT}/Clients/python/src:{ROOT}/docs/examples/frameworks"
    variables = {"HYPHA_BIN": str(hypha_binary()), "PYTHONPATH": path, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    result = subprocess.run(command, cwd=tmp_path, env=clean_environment() | variables, capture_output=True, text=True, timeout=900)
    assert result.returncode == 0, result.stdout[-20_000:] + result.stderr[-5_000:]
