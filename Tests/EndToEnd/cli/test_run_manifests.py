"""`hypha run` and `hypha llm` keep the fields of a manifest that they do not declare."""

import pytest

from support import releases
from support.cluster import poll
from support.folders import Folder
from support.gateways import Gateway
from support.world import call

OWN = {"status": "away", "description": "mine", "price": 3, "cluster_concurrency": 7, "public_profile": {"name": "N"}, "metadata": {"team": "red"}}
PYTHON = """
    from hypha_cluster import agent

    @agent
    def snake(text: str) -> str:
        return text
    """


@pytest.fixture(params=["this release", pytest.param("the previous release", marks=pytest.mark.soak)])
def node(request, make_cluster):
    cluster = make_cluster(1)
    node = cluster[0]
    if request.param == "the previous release":
        node.command = [releases.previous_binary(), "serve", *node.command[node.command.index("--name"):]]
    cluster.start()
    return node


def connected(node, agent: str) -> dict:
    poll(lambda: node.get(f"/api/presence/{agent}").ok, 30, f"{agent} is connected")
    return call(node, "GET", f"/api/agents/{agent}")


def test_programs_and_the_gateway_keep_the_other_fields(node, tmp_path):
    for name in ("shout", "llm"):
        call(node, "PUT", f"/api/agents/{name}", OWN | {"capabilities": ["old"]})
    folder = Folder(tmp_path / "agents", [node], files={"shout": "#!/bin/sh\n# hypha: capabilities=loud\ncat", "new": "#!/bin/sh\ncat"})
    gateway = Gateway(tmp_path, [node], {"providers": {"local": {"url": "http://127.0.0.1:9/v1"}}, "models": {"m": ["local/m"]}}, "--name", "llm")
    try:
        assert connected(node, "new")["status"] == "active"
        assert (OWN | {"capabilities": ["loud"]}).items() <= connected(node, "shout").items()
        declared = {"capabilities": ["llm"], "description": "A model gateway", "metadata": {"team": "red", "url": gateway.url}}
        assert (OWN | declared).items() <= connected(node, "llm").items()
    finally:
        gateway.stop()
        folder.stop()


@pytest.mark.parametrize("file, broken, fixed", [
    ("snake.py", "def (", PYTHON),
    ("snake", "#!/bin/sh\n# hypha: mode=serve\nexit 1", "#!/bin/sh\ncat"),
], ids=["python", "program"])
def test_a_problem_is_cleared_and_the_other_fields_stay(make_cluster, tmp_path, file, broken, fixed):
    node = make_cluster(1).start()[0]
    call(node, "PUT", "/api/agents/snake", OWN)
    folder = Folder(tmp_path / "agents", [node], files={file: broken})
    try:
        poll(lambda: call(node, "GET", "/api/agents/snake")["status"] == "failed", 30, "the problem is shown")
        folder.add(file, fixed)
        poll(lambda: connected(node, "snake")["status"] == "active", 30, "the problem is cleared")
        assert (OWN | {"status": "active"}).items() <= connected(node, "snake").items()
    finally:
        folder.stop()
