"""Without a fault, a durable program does what it does without Hypha. The programs are in `programs/differential`."""

import subprocess

import pytest

from support import environments
from support.cluster import ROOT, SUITE, clean_environment, hypha_binary

#: These wait for seconds.
SLOW = "long"
QUICK = {"plain": "plain_programs", **{it: it for it in ("PydanticAI", "OpenAIAgents")}, "LangGraph": "LangGraph or twenty"}


@pytest.mark.parametrize("selection", [*(pytest.param(f"({it}) and not {SLOW}", id=name) for name, it in QUICK.items()),
                                       pytest.param(SLOW, id="slow", marks=pytest.mark.soak)])
def test_programs_do_the_same_alone_under_hypha_and_with_a_replay_after_every_step(tmp_path, selection):
    folder = SUITE / "programs/differential"
    # The suite's own configuration would let its folder `agents` hide the OpenAI Agents SDK.
    (tmp_path / "pytest.ini").touch()
    command = [environments.require("frameworks"), "-m", "pytest", "-q", "--tb=short", "-c", "pytest.ini", "--confcutdir", folder,
               "--basetemp", "temporary", "-k", selection, *sorted(folder.glob("*_programs.py"))]
    variables = {"HYPHA_BIN": str(hypha_binary()), "PYTHONPATH": str(ROOT / "Clients/python/src"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    result = subprocess.run(command, cwd=tmp_path, env=clean_environment() | variables, capture_output=True, text=True, timeout=900)
    assert result.returncode == 0, result.stdout[-20_000:] + result.stderr[-5_000:]
