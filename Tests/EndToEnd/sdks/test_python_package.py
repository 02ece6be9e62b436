"""The Python package and its tutorial, and the tutorial with other agents and models."""

import ast
import graphlib
import importlib.util
import json
import re
import shutil
import subprocess
import sys

import pytest
import requests
from hypha_cluster import Client, __version__
from hypha_cluster.testing import eventually

from support import environments
from support.cluster import ROOT, clean_environment, free_ports, hypha_binary
from support.folders import Folder
from support.provider import Provider

PACKAGE, TUTORIAL = ROOT / "Clients/python", ROOT / "docs/examples/refund-desk"


def check(*arguments, cwd) -> subprocess.CompletedProcess:
    return subprocess.run([sys.executable, "-m", *arguments], cwd=cwd, capture_output=True, text=True, timeout=900)


def test_the_modules_have_no_import_cycle():
    """Imports inside functions and under `TYPE_CHECKING` count too."""
    root = PACKAGE / "src"
    files = {".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__"): path for path in root.rglob("*.py")}

    def imports(path):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                base = importlib.util.resolve_name("." * node.level + (node.module or ""), ".".join(path.parent.relative_to(root).parts))
                yield from (f"{base}.{alias.name}" if f"{base}.{alias.name}" in files else base for alias in node.names)

    graph = {name: set(imports(path)) for name, path in files.items()}
    assert "hypha_cluster._client" in graph["hypha_cluster._sync"]
    graphlib.TopologicalSorter(graph).prepare()


def test_the_package_has_the_version_of_the_binary():
    shown = subprocess.run([hypha_binary(), "--version"], capture_output=True, text=True).stdout.split()[1]
    assert __version__ == shown.replace("-dev", ".dev0")


def test_the_swarm_of_the_readme_runs(hypha_node):
    script = re.search(r"^```python\n(.*?)^```", (PACKAGE / "README.md").read_text(), re.M | re.S)[1]
    for name in ("ada", "bob"):
        done = subprocess.run([sys.executable, "-c", script, name], env=clean_environment(HYPHA_NODES=hypha_node.urls[0]),
                              capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stderr
    assert done.stdout == "I recommend digits and a dot\n"


def test_the_example_folder_has_the_files_of_the_tutorial():
    page = (ROOT / "docs/tutorials/refund-desk.md").read_text()
    files = dict(re.findall(r'^```\w+ title="desk/(.*?)"\n(.*?)^```', page, re.M | re.S))
    assert files == {path.name: path.read_text() for path in TUTORIAL.iterdir() if path.suffix in (".py", ".json")}


def refund(cluster, tmp_path, provider: str, model: str, python: str = sys.executable, **changes: str):
    """Runs the tutorial's large refund, and returns its execution and the question to Ann."""
    files = {name: (TUTORIAL / name).read_text() for name in ("steps.py", "refunds.py")}
    files |= {f"{name}.py": text for name, text in changes.items()}
    files["llm.json"] = json.dumps({"providers": {"local": {"url": provider}}, "models": {"default": [f"local/{model}"]}})
    folder = Folder(tmp_path / "desk", cluster, "--python", python, files=files)
    try:
        with Client([node.url for node in cluster], agent="ann") as client:
            ticket = {"customer": "lee", "order": "B42", "message": "The chair is broken. I want a refund."}
            eventually(lambda: client.start("refund", ticket, id="e"), "the workflow is defined")
            eventually(lambda: list(client.approvals()) or client.execution("e").has_ended, "Ann is asked", timeout=240)
            approvals = list(client.approvals())
            assert approvals, (client.execution("e"), list(client.logs("e")))
            client.approve(approvals[0])
            assert client.result("e", timeout=60)["payment"] == "refund-B42"
            costs = [cost["agent_id"] for cost in client.paginate("/api/costs")]
            assert {"triage", "write"} == set(costs), "the model calls belong to their tasks"
            print(approvals[0].question, client.execution("e").token_usage)
            return client.execution("e"), approvals[0].question
    finally:
        folder.stop()
        print(folder.log.read_text())


@pytest.mark.soak
def test_the_tutorial_with_a_langgraph_graph_as_an_agent(make_cluster, tmp_path):
    provider = Provider()
    steps = re.sub(r"@agent\nasync def write.*?\n\n\n", "", (TUTORIAL / "steps.py").read_text(), flags=re.S)
    refunds = (TUTORIAL / "refunds.py").read_text().replace(", write\n", "\nfrom langgraph_writer import write\n")
    python = environments.require("frameworks")
    subprocess.run([*environments.UV, "pip", "install", "--python", python, "--editable", PACKAGE], check=True)
    execution, question = refund(make_cluster(3).start(), tmp_path, provider.url, "m", python, steps=steps, refunds=refunds,
                                 langgraph_writer=(ROOT / "docs/examples/frameworks/langgraph_writer.py").read_text())
    provider.stop()
    assert "Shorten this: You said: Tell a customer" in question
    # The triage, and the two nodes of the graph.
    assert len(provider.seen) == 3


@pytest.mark.soak
@pytest.mark.skipif(not shutil.which("transformers"), reason="needs `transformers serve`, which takes gigabytes")
def test_the_tutorial_with_a_real_model(make_cluster, tmp_path):
    model, port = "HuggingFaceTB/SmolLM2-135M-Instruct", free_ports(1)
    with subprocess.Popen(["transformers", "serve", "--host", "127.0.0.1", "--port", str(port)]) as server:
        try:
            def is_up():
                try:
                    return requests.get(f"http://127.0.0.1:{port}/health", timeout=5).ok
                except requests.RequestException:
                    return False

            eventually(is_up, "the model is served", timeout=240)
            execution, _ = refund(make_cluster(3).start(), tmp_path, f"http://127.0.0.1:{port}/v1", model)
        finally:
            server.kill()
    assert execution.token_usage.completion_tokens > 10
