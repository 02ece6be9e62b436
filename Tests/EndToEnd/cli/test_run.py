"""`hypha run`: the programs in a folder become agents of the cluster, and changes to them take effect immediately."""

import functools
import json
import shutil
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from support.cluster import ROOT, Cluster, clean_environment, poll
from support.folders import Folder
from support.gateways import Gateway
from support.provider import Provider


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(3, tmp_path).start()
    yield cluster
    cluster.stop()


@pytest.fixture
def folder(tmp_path, cluster):
    folder = Folder(tmp_path / "agents", cluster)
    yield folder
    folder.stop()


def test_programs_in_any_language(cluster, folder):
    folder.add("writer.py", """
        #!/usr/bin/env python3
        # hypha: capabilities=writing,summaries max=2 timeout=60s description=writes what you like
        import json, sys
        task = json.load(sys.stdin)
        print("thinking", file=sys.stderr)
        print(json.dumps({"text": f"About {task['input']['topic']}"}))
        """)
    folder.add("shout.sh", """
        #!/bin/sh
        # hypha: capabilities=shouting
        tr a-z A-Z | sed 's/.*"INPUT":"\\([^"]*\\)".*/\\1/'
        """)
    folder.add("my_agent.py", """
        \"\"\"Summarizes.\"\"\"
        from core.base_agent import BaseAgent

        class MyAgent(BaseAgent):
            CAPABILITIES = ["short"]

            def execute(self, input_data, context):
                return {"status": "success", "output": input_data[:4] + "…"}
        """, 0o644)
    assert folder.ask(cluster[0], "writer", {"topic": "ants"}) == {"text": "About ants"}
    assert folder.ask(cluster[1], "shout", "quiet") == "QUIET"
    assert folder.ask(cluster[2], "my_agent", "a long text") == "a lo…"
    for node in cluster:
        found = node.get("/api/agents?capability=summaries").json()
        assert [one["agent_id"] for one in found] == ["writer"], found
        assert node.get("/api/agents/my_agent").json()["capabilities"] == ["short"]
    logs = poll(lambda: cluster[2].get("/api/logs?agent_id=writer").json(), 5, "its log is there")
    assert logs[0]["message"] == "thinking"
    # Another version of the file.
    folder.add("shout.sh", """
        #!/bin/sh
        # hypha: capabilities=whispering
        cat > /dev/null; echo psst
        """)
    poll(lambda: cluster[2].get("/api/agents/shout").json()["capabilities"] == ["whispering"], 5, "it can do something else")
    poll(lambda: [len(entry["sessions"]) for entry in cluster[1].get("/api/presence").json() if entry["agent_id"] == "shout"] == [1]
         and folder.log.read_text().count("shout  takes tasks") == 2, 10, "only the new version takes tasks")
    assert folder.ask(cluster[1], "shout", "quiet") == "psst"


def test_how_programs_end(cluster, folder):
    folder.add("exits.sh", """
        #!/bin/sh
        # hypha: timeout=1s
        read -r task
        case "$task" in
          *useless*) echo "no such thing" >&2; exit 65;;
          *slow*) sleep 30;;
          *"attempt\\":1,"*) exit 75;;
        esac
        echo 7
        """)
    assert folder.ask(cluster[0], "exits", "again") == 7
    run = cluster[1].post("/api/executions", {"input": "useless", "steps": [{"id": "a", "agent_id": "exits"}]}).json()
    assert run["status"] == "failed" and "no such thing" in run["error"]["message"] and run["steps"][0]["attempt"] == 1
    steps = [{"id": "a", "agent_id": "exits", "retry": {"attempts": 1}}]
    run = cluster[1].post("/api/executions", {"input": "slow", "steps": steps}).json()
    assert run["status"] == "failed" and "longer than 1s" in run["error"]["message"], run


def test_cluster_max_frees_the_slot_of_a_cancelled_program_once_it_has_stopped(cluster, folder):
    folder.add("single.sh", """
        #!/bin/sh
        # hypha: max=2 cluster_max=1
        read -r task
        case "$task" in *slow*) touch began; sleep 100;; esac
        """)
    node = cluster[0]
    poll(lambda: node.get("/api/agents/single").json().get("cluster_concurrency") == 1, 10, "it has registered its limit")
    # Without the runner's report, a strict task would keep its slot for the whole lease.
    terms = {"created_by": "boss", "description": "d", "assigned_to": "single", "strict": True, "heartbeat_ms": 200_000}
    assert node.post("/api/tasks", terms | {"id": "slow"}).status_code == 201
    poll((folder.path / "began").exists, 10, "the first task runs")
    assert "cluster_concurrency" in node.post("/api/tasks", terms | {"id": "next"}).json()["waiting_for"]
    assert node.request("DELETE", "/api/tasks/slow").ok
    poll(lambda: node.get("/api/tasks/next").json()["status"] == "completed", 20, "the next task has run")


def test_a_program_that_dies_loses_no_task(cluster, folder):
    folder.add("server.py", """
        #!/usr/bin/env python3
        # hypha: mode=serve max=4 capabilities=counting
        import json, os, sys
        for line in sys.stdin:
            request = json.loads(line)
            if request["method"] == "execute":
                if not os.path.exists("died"):
                    open("died", "w").close()
                    os._exit(1)
                print(json.dumps({"jsonrpc": "2.0", "id": request["id"], "result": len(request["params"]["input"])}), flush=True)
        """)
    assert folder.ask(cluster[2], "server", "four", 20_000) == 4
    run = cluster[0].get("/api/executions?limit=1").json()[0]
    assert cluster[0].get(f"/api/executions/{run['id']}").json()["steps"][0]["attempt"] == 1, "it did not fail"
    assert "exit code 1" in cluster[0].get(f"/api/tasks/{run['id']}:answer").json()["attempts"][0]["error"]
    # The runner goes, another one comes, and tasks wait for it.
    folder.stop()
    run = cluster[1].post("/api/agents/server/execute?wait_ms=0", {"input": "abc", "id": "later"}).json()
    folder.process = subprocess.Popen(folder.process.args, stderr=subprocess.DEVNULL, env=clean_environment())
    assert cluster[1].get("/api/executions/later?wait_ms=20000").json()["output"] == 3


def test_mcp_servers_agents_elsewhere_and_workflows(cluster, folder):
    folder.add("tools.py.txt", """
        import json, sys
        def say(id, result): print(json.dumps({"jsonrpc": "2.0", "id": id, "result": result}), flush=True)
        for line in sys.stdin:
            call = json.loads(line)
            match call["method"]:
                case "initialize": say(call["id"], {"protocolVersion": "2025-06-18", "capabilities": {}, "serverInfo": {"name": "t", "version": "1"}})
                case "tools/list": say(call["id"], {"tools": [{"name": "add"}, {"name": "sub"}]})
                case "tools/call":
                    given = call["params"]["arguments"]
                    value = given["a"] + given["b"] if call["params"]["name"] == "add" else given["a"] - given["b"]
                    say(call["id"], {"content": [{"type": "text", "text": str(value)}]})
        """, 0o644)
    folder.add("maths.mcp.json", json.dumps({"command": "python3", "args": ["tools.py.txt"]}), 0o644)
    folder.add("sums.workflow.json", json.dumps({"steps": [
        {"id": "one", "capability": "maths.add", "input": {"a": "{{input}}", "b": 2}},
        {"id": "two", "capability": "maths.sub", "input": {"a": "{{one.output}}", "b": 1}}]}), 0o644)
    poll(lambda: cluster[1].get("/api/workflows/sums").status_code == 200, 5, "the workflow is there")
    run = cluster[1].post("/api/workflows/sums/execute?wait_ms=10000", {"input": 5}).json()
    assert run["status"] == "completed" and run["output"] == 6, (run, folder.log.read_text())


@pytest.mark.parametrize("is_old", [False, True])
def test_an_agent_elsewhere(cluster, folder, is_old):
    class Elsewhere(BaseHTTPRequestHandler):
        def log_message(self, *_):
            pass

        def do_POST(self):
            call = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            said = call["params"]["message"]["parts"][0]["text"]
            if call["method"] != ("message/send" if is_old else "SendMessage"):
                response = {"error": {"code": -32601, "message": "no such method"}}
            elif is_old:
                response = {"result": {"kind": "message", "parts": [{"kind": "text", "text": said[::-1]}]}}
            else:
                response = {"result": {"task": {"id": "1", "status": {"state": "TASK_STATE_COMPLETED"},
                                              "artifacts": [{"parts": [{"text": said[::-1]}]}]}}}
            text = json.dumps({"jsonrpc": "2.0", "id": call["id"]} | response).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text)

    server = ThreadingHTTPServer(("127.0.0.1", 0), Elsewhere)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    card = {"name": "Mirror", "url": f"http://127.0.0.1:{server.server_port}/a2a", "skills": [{"id": "mirroring"}]}
    folder.add("mirror.a2a.json", json.dumps(card), 0o644)
    assert folder.ask(cluster[1], "mirror", "stressed") == "desserts"
    server.shutdown()


def test_the_examples(tmp_path, cluster):
    """The agents of docs/examples/agents, with a model of ours."""
    provider = Provider()
    shutil.copytree(ROOT / "docs" / "examples" / "agents", tmp_path / "examples")
    configuration = json.loads((tmp_path / "examples" / "llm.json").read_text())
    configuration["providers"]["ollama"]["url"] = provider.url
    (tmp_path / "llm.json").write_text(json.dumps(configuration))
    (tmp_path / "examples" / "llm.json").unlink()
    gateway = Gateway(tmp_path, cluster, configuration)
    page = tmp_path / "page.html"
    page.write_text("<title>Ants</title><style>p {}</style><p>Ants are small.</p>")
    pages = ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(SimpleHTTPRequestHandler, directory=tmp_path))
    threading.Thread(target=pages.serve_forever, daemon=True).start()
    folder = Folder(tmp_path / "agents", cluster, "--gateway", gateway.url)
    for file in (tmp_path / "examples").iterdir():
        file.rename(folder.path / file.name)
    poll(lambda: cluster[0].get("/api/workflows/digest").status_code == 200, 5, "the workflow is there")
    urls = [f"http://127.0.0.1:{pages.server_port}/page.html"] * 2
    run = cluster[0].post("/api/workflows/digest/execute?wait_ms=20000", {"input": {"urls": urls}}).json()
    assert run["output"] == ["You said: Ants are small."] * 2, (run, folder.log.read_text())
    folder.stop()
    gateway.stop()
    pages.shutdown()
    provider.stop()
