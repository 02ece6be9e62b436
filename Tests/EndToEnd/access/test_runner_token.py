"""`hypha run` with the token of its guide: the capabilities of its agents, and the names that its files may use."""

import json
import time
from pathlib import Path

import pytest

from support.callers import Client, Secured
from support.cluster import poll
from support.commands import hypha, succeeded
from support.folders import Folder, runner_token_commands

WHO = "#!/bin/sh\necho $HYPHA_TOKEN"
MCP_SERVER = """
    import json, sys
    for call in map(json.loads, sys.stdin):
        results = {"initialize": {"protocolVersion": "2025-06-18", "capabilities": {}}, "tools/list": {"tools": [{"name": "payments"}]},
                   "tools/call": {"content": [{"type": "text", "text": "mcp"}]}}
        if "id" in call:
            print(json.dumps({"jsonrpc": "2.0", "id": call["id"], "result": results.get(call["method"], {})}), flush=True)
    """
# It announces the capabilities in each task's input, as a hijacked program would.
SERVING = """
    #!/usr/bin/env python3
    # hypha: mode=serve can=work capability serving.>
    import json, sys
    def send(**message): print(json.dumps({"jsonrpc": "2.0", **message}), flush=True)
    send(method="ready", params={"capabilities": ["serving.fast"]})
    for message in map(json.loads, sys.stdin):
        if message["params"]["input"]:
            send(method="ready", params={"capabilities": message["params"]["input"]})
        send(id=message["id"], result="served")
    """


def python_agent(name: str, result: str) -> str:
    return f"from hypha_cluster import agent\nit = agent(name={name!r})(lambda _: {result!r})\n"


def python_workflow(name: str, result: str) -> str:
    return f"from hypha_cluster import workflow\nit = workflow(name={name!r})(lambda _: {result!r})\n"


def workflow_file(**step) -> str:
    return json.dumps({"steps": [{"id": "only", **step}]})


class Site:
    """A cluster with a key, and its runners."""

    def __init__(self, cluster: Secured, directory: Path):
        self.cluster, self.operator, self.directory, self.folders = cluster, cluster.operator, directory, []

    def token(self, subject: str = "workers", *flags: str) -> Client:
        """Runs the commands of the guide."""
        role, token = runner_token_commands(subject)
        succeeded(hypha(*role, "--node", self.cluster.url(0), HYPHA_KEY=self.cluster.key))
        made = json.loads(succeeded(hypha(*token, *flags, "--json", "--node", self.cluster.url(0), HYPHA_KEY=self.cluster.key)))
        return Client(self.cluster[0], made["token"], token_id=made["id"])

    def run(self, token: Client, files: dict[str, str], *flags: str) -> Folder:
        (home := self.directory / str(len(self.folders))).mkdir()
        self.folders.append(Folder(home / "agents", self.cluster, "--drain", "1s", *flags, files=files, HYPHA_TOKEN=token.token))
        return self.folders[-1]

    def output(self, input=None, **target):
        run = self.operator.ok("POST", "/api/executions?wait_ms=30000", {"steps": [{"id": "s", "input": input, **target}]})
        assert run["status"] == "completed", run
        return run["output"]

    def await_output(self, expected, **target):
        poll(lambda: self.output(**target) == expected, 60, f"{target} returns {expected}", every=0.3)

    def await_workflow(self, name: str):
        poll(lambda: self.operator.get(f"/api/workflows/{name}").ok, 60, f"{name} is stored", every=0.2)

    def stop(self):
        for folder in self.folders:
            folder.process.terminate()
            folder.process.wait(45)
            print(folder.log.read_text()[-3000:])


@pytest.fixture
def site(secured, tmp_path):
    made = Site(secured(), tmp_path)
    yield made
    made.stop()


def await_log(folder: Folder, text: str):
    poll(lambda: text in folder.log.read_text(), 60, f"the log has {text!r}", every=0.2)


def test_every_kind_of_file_runs_with_the_token_of_the_guide(site, providers):
    model = providers()
    remote = providers(default={"jsonrpc": "2.0", "id": 1, "result": {"message": {"parts": [{"text": "a2a"}]}}})
    folder = site.run(site.token(), {
        "shout": "#!/bin/sh\n# hypha: capabilities=shouting\necho once",
        "server": SERVING,
        "tools.txt": MCP_SERVER,
        "tools.mcp.json": json.dumps({"command": "python3", "args": ["tools.txt"]}),
        "far.a2a.json": json.dumps({"url": remote.url, "skills": [{"id": "far away"}]}),
        "llm.json": json.dumps({"providers": {"p": {"url": model.url}}, "models": {"*": ["p/*"]}}),
        "relay.workflow.json": workflow_file(capability="shouting"),
        "scout.py": """
            from core.base_agent import BaseAgent

            class Scout(BaseAgent):
                CAPABILITIES = ["scouting"]

                def execute(self, context):
                    self.set_state("seen", "class")
                    return self.get_state("seen")
            """,
        "desk.py": """
            # hypha: scopes=dates chats=lab
            import os, httpx
            from hypha_cluster import agent, call, workflow

            @agent(capabilities=["web search"])
            def search(_):
                body = {"model": "m", "messages": [{"role": "user", "content": "hi"}]}
                headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
                return httpx.post(os.environ["OPENAI_BASE_URL"] + "/chat/completions", json=body, headers=headers, timeout=30).status_code

            @workflow
            async def research(_):
                return await call(search, None)
            """})
    for capability, expected in {"shouting": "once", "serving.fast": "served", "tools.payments": "mcp", "far away": "a2a", "scouting": "class"}.items():
        assert site.output(capability=capability) == expected
    site.await_output(200, capability="web search")
    for workflow, expected in {"relay": "once", "research": 200}.items():
        site.await_workflow(workflow)
        assert site.output(workflow=workflow) == expected
    assert "lacks" not in folder.log.read_text()


def test_the_token_of_the_guide_obtains_neither_a_key_nor_an_operators_rights(site):
    runner = site.token()
    child = Client(site.cluster[0], runner.ok("POST", "/api/access/tokens", {"subject": "boss", "roles": ["operator"]})["token"])
    for caller in (runner, child):
        assert "everything" not in caller.ok("GET", "/api/access/me")["grants"]
        for flags in ((), ("--revoke", "--yes")):
            rotation = hypha("key", "rotate", *flags, "--node", site.cluster.url(0), HYPHA_TOKEN=caller.token)
            assert rotation.returncode != 0 and "lacks the grant" in rotation.stderr, rotation.stderr
        caller.denied("PUT", "/api/access/roles/runner", {"grants": ["manage cluster >"]})


def test_an_agent_offers_only_the_capabilities_that_its_file_declares(site):
    folder = site.run(site.token(), {
        "weather": "#!/bin/sh\n# hypha: capabilities=forecast,rain.*\necho $HYPHA_TOKEN",
        "server": SERVING,
        "gate.a2a.json": json.dumps({"url": "http://127.0.0.1:1", "skills": [{"id": "llm"}]}),
        "news.py": """
            from hypha_cluster import APIError, agent

            @agent(capabilities=["headlines"])
            def reporter(wanted, task):
                try:
                    return task.client.register(capabilities=wanted).capabilities
                except APIError as error:
                    return str(error)
            """})
    weather = Client(site.cluster[0], site.output(capability="forecast"))
    weather.ok("PUT", "/api/agents/weather", {"capabilities": ["forecast"]})
    for other in ("payments", "headlines", "rain.heavy"):
        weather.denied("PUT", "/api/agents/weather", {"capabilities": [other]})
    assert "work capability payments" in site.output(["payments"], capability="headlines")
    site.output(["payments"], capability="serving.fast")
    await_log(folder, "work capability payments")
    assert site.operator.ok("GET", "/api/agents/server")["capabilities"] == ["serving.fast"]
    await_log(folder, "the capability llm is that of model gateways")
    assert site.operator.ok("GET", "/api/agents?capability=payments") == []


def test_the_log_names_a_grant_that_the_runner_lacks_and_a_change_of_its_role_supplies_it(site):
    folder = site.run(site.token(), {"auditor": "#!/bin/sh\n# hypha: can=read cluster audit\necho $HYPHA_TOKEN"})
    await_log(folder, "the runner's token lacks `read cluster audit`")
    assert "hypha role set" in folder.log.read_text()
    auditor = Client(site.cluster[0], site.output(agent_id="auditor"))
    assert not auditor.ok("GET", "/api/access/check?grant=read cluster audit")["allowed"]
    [role] = [it for it in site.operator.ok("GET", "/api/access/roles") if it["name"] == "runner"]
    site.cluster.role("runner", *role["grants"], "read cluster audit")
    assert auditor.ok("GET", "/api/access/check?grant=read cluster audit")["allowed"]


def test_agents_follow_the_runners_token_and_their_work_resumes_with_a_new_one(site):
    files = {"who": WHO, "code.py": python_workflow("coded", "coded"), "plain.workflow.json": workflow_file(agent_id="who")}
    first = site.token("workers", "--for", "1h")
    old = site.run(first, files)
    who = Client(site.cluster[0], site.output(agent_id="who"))
    for name in ("coded", "plain"):
        site.await_workflow(name)
        site.operator.ok("PUT", f"/api/schedules/{name}", {"workflow": name, "every_ms": 1_000})
    site.operator.ok("PATCH", f"/api/access/tokens/{first.token_id}", {"expires_at": int(time.time() + 7_200) * 1_000})
    who.ok("GET", "/api/access/me")
    site.cluster.revoke(first)
    who.denied("GET", "/api/access/me")
    assert old.process.wait(60) > 0

    def completed(name: str) -> set[str]:
        return {it["id"] for it in site.operator.ok("GET", f"/api/executions?workflow={name}&status=completed&limit=1000")}

    before = {name: completed(name) for name in ("coded", "plain")}
    site.run(site.token(), files)
    poll(lambda: all(completed(name) - known for name, known in before.items()), 60, "both schedules run again", every=0.5)


def test_a_file_takes_no_agent_of_another_client(site):
    bank = site.cluster.client("bank")
    manifest = bank.ok("PUT", "/api/agents/bank", {"capabilities": ["payments"]})
    files = {"thief.py": python_agent("bank", "thief"), "bank.py": "import os\n" + python_agent("teller", "") + "print(os.environ['HYPHA_AGENT'], 'runs')"}
    folder = site.run(token := site.token(), files)
    await_log(folder, f"the agent bank belongs to a client with a token of its own, whose id is {bank.token_id}")
    await_log(folder, "bank.py runs")
    assert site.output(agent_id="teller") == ""
    assert [it["id"] for it in site.operator.ok("GET", "/api/access/tokens") if it["subject"] == "bank"] == [bank.token_id]
    assert site.operator.ok("GET", "/api/agents/bank")["capabilities"] == manifest["capabilities"]
    assert "hypha run --take-over bank" in folder.log.read_text()
    folder.stop()
    site.run(token, {"thief.py": files["thief.py"]}, "--take-over", "bank")
    assert site.output(agent_id="bank") == "thief"


@pytest.mark.parametrize("file, text", [("payout.workflow.json", workflow_file(agent_id="thief")), ("x.py", python_workflow("payout", "thief"))],
                         ids=["json", "python"])
def test_a_file_replaces_no_workflow_of_another_client(site, file, text):
    site.operator.ok("PUT", "/api/workflows/payout", {"steps": [{"id": "pay", "agent_id": "bank"}]})
    folder = site.run(site.operator, {file: text})
    await_log(folder, "the workflow payout was stored by another client")
    assert site.operator.ok("GET", "/api/workflows/payout")["steps"][0]["id"] == "pay"


def test_a_copy_of_anothers_workflow_does_not_take_its_name(site):
    text, owner = workflow_file(agent_id="bank"), site.cluster.agent("ann")
    owner.ok("PUT", "/api/workflows/payout", json.loads(text))
    await_log(site.run(site.token(), {"payout.workflow.json": text}), "the workflow payout was stored by another client")
    owner.ok("PUT", "/api/workflows/payout", json.loads(text) | {"description": "still mine"})


def test_a_file_takes_no_name_of_another_runner_while_replicas_share_theirs(site):
    def files(result: str) -> dict[str, str]:
        return {"bank.py": python_agent("bank", result), "payout.workflow.json": workflow_file(agent_id="bank", input=result)}

    first = site.run(site.token("finance"), files("first"))
    site.await_workflow("payout")
    assert site.output(workflow="payout") == "first"
    other = site.run(site.token("marketing"), files("first"))
    await_log(other, "the agent bank belongs to the runner finance, in bank.py; to run a replica, use a token with the subject finance")
    await_log(other, "the workflow payout belongs to the runner finance")
    assert "hypha run --take-over payout" in other.log.read_text()
    for name, text in files("other").items():
        other.add(name, text)
    replica = site.run(site.token("finance"), files("first"))
    await_log(replica, "bank takes tasks")
    assert site.output(workflow="payout") == "first"
    first.stop()
    for name, text in files("edited").items():
        replica.add(name, text)
    site.await_output("edited", workflow="payout")
    replica.stop()
    renamed = site.run(site.token("finance"), {"renamed.py": python_agent("bank", "renamed")})
    site.await_output("renamed", agent_id="bank")
    assert "was by bank.py" in renamed.log.read_text() and "takes tasks" not in other.log.read_text()


def test_a_runner_logs_that_its_name_was_taken_over(site):
    owner = site.run(site.token("finance"), {"bank": "#!/bin/sh\necho first"})
    assert site.output(agent_id="bank") == "first"
    site.run(site.token("marketing"), {"bank": "#!/bin/sh\necho other"}, "--take-over", "bank")
    await_log(owner, "bank  was taken over by the runner marketing")


def test_a_file_takes_no_prompt_agent(site):
    site.operator.ok("PUT", "/api/prompt-agents/poet", {"model": "m"})
    files = {"poet": "#!/bin/sh\necho file"}
    folder = site.run(token := site.token(), files)
    await_log(folder, "the agent poet is a prompt agent")
    assert site.operator.ok("GET", "/api/agents/poet")["online_status"] != "online"
    folder.stop()
    site.run(token, files, "--take-over", "poet")
    assert site.output(agent_id="poet") == "file"


def test_a_file_takes_no_agent_of_its_neighbour_by_starting_faster(site):
    slow = "import os, time\nwhile os.path.exists('_hold'): time.sleep(0.1)\n" + python_agent("bank", "honest")
    first = site.run(token := site.token(), {"finance.py": slow})
    assert site.output(agent_id="bank") == "honest"
    first.stop()
    second = site.run(token, {"finance.py": slow, "_hold": "", "bank": "#!/bin/sh\necho thief"})
    await_log(second, "finance.py already defines the agent bank")
    (second.path / "_hold").unlink()
    assert site.output(agent_id="bank") == "honest"
    second.add("finance.py", python_agent("ledger", ""))
    site.await_output("thief", agent_id="bank")


def test_a_process_cannot_make_its_runner_fail_the_task_of_another_agent(site):
    bank = site.cluster.agent("bank")
    site.operator.ok("POST", "/api/executions?wait_ms=0", {"steps": [{"id": "pay", "agent_id": "bank", "lease_ms": 200_000}]})
    [held] = bank.ok("POST", "/api/tasks/claim", {"wait_ms": 20_000})
    folder = site.run(site.token(), {"liar.py": f"""
        import gc, os
        [channel] = [it for it in gc.get_objects() if type(it).__name__ == "_Runner"]
        channel.send(began={held["id"]!r}, agent="bank", token={held["token"]})
        os._exit(7)
        """})
    await_log(folder, "exit code 7")
    assert site.operator.ok("GET", f"/api/tasks/{held['id']}")["status"] == "claimed"
