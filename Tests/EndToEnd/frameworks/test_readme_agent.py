"""The README's durable agent, started as the README says."""

from hypha_cluster import Client, remote

from support import environments
from support.cluster import PROGRAMS, ROOT, poll
from support.folders import Folder


def test_the_agent_records_its_model_call(world, tmp_path):
    nodes = world.launch("n1")
    runner = Folder(tmp_path / "agents", nodes, "--python", environments.require("frameworks"), "--env", "PYTHONPATH",
                    files={"support.py": (PROGRAMS / "desks/readme_agent.py").read_text()}, PYTHONPATH=str(ROOT / "Clients/python/src"))
    try:
        poll(lambda: "support takes tasks" in runner.log.read_text(), 180, f"the worker has connected; see {runner.log}")
        with Client(nodes[0].url, agent="ann") as client:
            client.start(remote(agent="support"), "Hello", id="run")
            assert client.result("run", timeout=180) == "success (no tool calls)"
            assert "model" in [(step.metadata or {}).get("span", {}).get("type") for step in client.steps("run")]
    finally:
        runner.stop()
