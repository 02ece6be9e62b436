"""Runs the tests of `hypha_cluster.openai_agents` in the environment that has the SDK, whose import takes seconds."""

import subprocess

from support import environments
from support.cluster import ROOT, SUITE, clean_environment, hypha_binary


def test_the_integration_of_the_openai_agents_sdk(tmp_path):
    # The suite's own configuration would let its folder `agents` hide the SDK.
    (tmp_path / "pytest.ini").touch()
    command = [environments.require("frameworks"), "-m", "pytest", "-q", "--tb=short", "--noconftest", "-c", "pytest.ini",
               "--basetemp", "temporary", SUITE / "programs/openai_agents/openai_agents_suite.py"]
    variables = {"HYPHA_BIN": str(hypha_binary()), "PYTHONPATH": str(ROOT / "Clients/python/src"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    result = subprocess.run(command, cwd=tmp_path, env=clean_environment() | variables, capture_output=True, text=True, timeout=900)
    assert result.returncode == 0, result.stdout[-20_000:] + result.stderr[-5_000:]
