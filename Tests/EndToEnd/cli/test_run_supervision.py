"""`hypha run` as a supervisor: how processes end, what they can see, and how they are replaced."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest
from hypha_cluster import Client, remote
from hypha_cluster.testing import eventually

from support import environments
from support.clocks import compile_library
from support.cluster import Cluster, free_ports
from support.folders import Folder
from support.provider import Provider


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(1).start()


@pytest.fixture
def client(cluster):
    with Client(cluster[0].url) as client:
        yield client


@pytest.fixture
def run(tmp_path, cluster):
    """Starts `hypha run` for some files."""
    folders = []

    def start(files: dict[str, str], *flags: str, **variables: str) -> Folder:
        (tmp_path / str(len(folders))).mkdir()
        folders.append(Folder(tmp_path / str(len(folders)) / "agents", cluster, *flags, files=files, **variables))
        return folders[-1]

    yield start
    for folder in folders:
        folder.process.kill()
        folder.process.wait()
        print(folder.log.read_text()[-5000:])


def post(client, agent: str, input=None, **options) -> str:
    """Retries until the agent has registered."""
    return eventually(lambda: client.post_task("work", input, to=agent, **options), f"{agent} is known").id


def finish(client, agent: str, input=None, **options):
    return client.wait_for_task(post(client, agent, input, **options), timeout=60)


def exists(pid: str) -> bool:
    """Also true for a zombie."""
    return Path(f"/proc/{pid}").exists()


def pids(folder: Folder, count: int) -> list[str]:
    return eventually(lambda: len(folder.lines("_pids")) >= count and folder.lines("_pids"), "the processes have started")


FAMILY = """#!/bin/sh
trap '' TERM
sleep 600 & echo $! >> _pids
setsid sleep 600 & echo $! >> _pids
echo $$ >> _pids
"""
STUBBORN_PYTHON = """
import os, subprocess, time
from hypha_cluster import agent

@agent
def a(_):
    child = subprocess.Popen(["sleep", "600"], start_new_session=True)
    with open("_pids", "a") as file:
        print(child.pid, child.pid, os.getpid(), sep="\\n", file=file)
    while True:
        try:
            time.sleep(600)
        except BaseException:
            pass
"""
STUBBORN = {"once": {"a": FAMILY + "wait"}, "serve": {"a": FAMILY + "# hypha: mode=serve\nread task; echo got >> _got; wait"},
            "python": {"a.py": STUBBORN_PYTHON}}


@pytest.mark.parametrize("kind", STUBBORN)
@pytest.mark.parametrize("ending", ["cancel", "kill", "shutdown"])
def test_no_process_survives(run, client, kind, ending):
    folder = run(STUBBORN[kind], "--drain", "100ms")
    task = post(client, "a")
    family = pids(folder, 3)[:3]
    eventually(lambda: kind != "serve" or folder.lines("_got"), "the program has its task")
    if ending == "cancel":
        client.cancel_task(task)
    else:
        folder.process.send_signal(signal.SIGKILL if ending == "kill" else signal.SIGTERM)
    eventually(lambda: not any(map(exists, family)), "the processes are gone")
    if ending == "shutdown":
        assert folder.process.wait(30) == 0
        assert (client.task(task).status, client.task(task).attempts[0].attempt) == ("open", 1)


def test_a_task_ends_with_its_program_although_children_hold_its_pipes(run, client):
    folder = run({"a": FAMILY + "echo done"})
    assert finish(client, "a").result == "done"
    assert not any(map(exists, pids(folder, 3)))


def test_a_program_that_exits_with_0_after_sigterm_has_not_finished(run, client):
    run({"a": "#!/bin/sh\n# hypha: timeout=200ms\ntrap 'echo half; exit 0' TERM\nsleep 600 & wait"})
    assert finish(client, "a", attempts=1).reason == "it took longer than 200ms"


WAITING = {
    "a": "#!/bin/sh\necho $$ >> _pids\nuntil [ -e _go ]; do sleep 0.05; done\necho done",
    "b.py": """
        import os, time
        from hypha_cluster import agent

        @agent
        def b(_):
            with open("_pids", "a") as file:
                print(os.getpid(), file=file)
            while not os.path.exists("_go"):
                time.sleep(0.05)
            return "done"
        """,
}


def test_running_tasks_finish_on_shutdown_and_new_ones_are_not_taken(run, client):
    # With spare capacity, b leaves a task open only after it has begun to drain.
    folder = run(WAITING | {"b.py": WAITING["b.py"].replace("@agent", "@agent(concurrency=1000)")})
    running = [post(client, name) for name in "ab"]
    pids(folder, 2)
    folder.process.terminate()
    eventually(lambda: "draining" in folder.log.read_text(), "it drains")
    eventually(lambda: client.task(post(client, "b")).status == "open", "b takes no work")
    waiting = [post(client, name) for name in "ab"]
    (folder.path / "_go").touch()
    assert folder.process.wait(30) == 0
    assert [client.task(id).result for id in running] == ["done"] * 2
    assert [client.task(id).status for id in waiting] == ["open"] * 2


def test_the_next_attempt_runs_after_a_crash_or_a_timeout(run, client):
    run({"crashes.py": """
            import os
            class A:
                def execute(self, input_data, context):
                    if not os.path.exists("_crashed"):
                        open("_crashed", "w").close()
                        os._exit(9)
                    return "ok"
            """, "hangs": "#!/bin/sh\n[ -e _hung ] || { touch _hung; sleep 600; }\necho ok"})
    task = finish(client, "crashes", attempts=1)
    assert task.result == "ok" and "exit code 9" in task.attempts[0].error
    assert finish(client, "hangs", timeout=2).result == "ok"


def test_python_agents_that_use_processes_or_hold_the_interpreter(run, client):
    folder = run({"a.py": """
        import asyncio, multiprocessing, time
        from hypha_cluster import agent

        @agent
        def pool(_):
            print("no newline", end="")
            child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[600])
            child.start()
            time.sleep(0.5)
            child.terminate()
            child.join()
            return child.exitcode

        @agent(timeout=0.5)
        async def spawn(_):
            child = await asyncio.create_subprocess_exec("sleep", "600")
            print(child.pid, file=open("_pids", "a"), flush=True)
            await child.wait()
        """, "b.py": "import re\nfrom hypha_cluster import agent\nb = agent(name='b')(lambda _: re.match('(a*)*b', 'a' * 99))"})
    frozen = post(client, "b", attempts=1)
    assert finish(client, "pool").result == -signal.SIGTERM
    assert [line.message for line in client.logs(agent="pool")] == ["no newline"]
    assert finish(client, "spawn", attempts=1).status == "failed"
    eventually(lambda: not exists(pids(folder, 1)[0]), "the subprocess of the cancelled attempt is gone")
    assert "has not run Python code" in client.wait_for_task(frozen, timeout=90).reason


@pytest.mark.parametrize("result", ["float('nan')", "'x' * (20 << 20)"])
def test_an_invalid_response_of_a_serving_program_fails_at_once(run, client, result):
    run({"a": f"""
        #!/usr/bin/env python3
        # hypha: mode=serve
        import json, sys
        for request in map(json.loads, sys.stdin):
            print(json.dumps({{"jsonrpc": "2.0", "id": request["id"], "result": {result}}}), flush=True)
        """})
    task = finish(client, "a")
    assert len(task.attempts) == 1 and "cannot be stored" in task.reason


def test_a_workflow_file_is_stored_again_after_the_cluster_has_lost_it(run, client, cluster):
    run({"w.workflow.json": json.dumps({"steps": [{"id": "s", "wait": {"for_ms": 1}}]})})
    for _ in range(2):
        eventually(lambda: cluster[0].get("/api/workflows/w").ok, "it is stored")
        cluster[0].kill()
        cluster.start()


def test_a_flood_of_log_lines_is_limited_and_does_not_delay_the_timeout(run, client):
    run({"a": "#!/bin/sh\n# hypha: timeout=1s\nyes warning >&2"})
    assert "longer than 1s" in finish(client, "a", attempts=1).reason
    lines = [line.message for line in client.logs(agent="a")]
    assert "further lines are dropped" in lines[0] and sum(map(len, lines)) < 300_000


def test_a_result_that_cannot_be_stored_fails_at_once(run, client):
    run({"a": "#!/bin/sh\nyes"})
    task = finish(client, "a")
    assert (task.status, len(task.attempts)) == ("failed", 1) and "result" in task.reason


SPY = """#!/bin/sh
pid=$$
while [ $pid != $TEST_PID ]; do
    tr '\\0' '\\n' < /proc/$pid/environ
    for child in $(pgrep -P $pid); do tr '\\0' '\\n' < /proc/$child/environ
        for other in $(pgrep -P $child); do tr '\\0' '\\n' < /proc/$other/environ; done; done
    pid=$(ps -o ppid= -p $pid | tr -d ' ')
done 2>/dev/null
echo end
"""


def test_agents_see_no_secrets_of_the_runner(run, client, cluster):
    provider = Provider()
    token = cluster[0].post("/api/access/tokens", {"subject": "boss", "roles": ["operator"]}).json()["token"]
    gateway = {"providers": {"p": {"url": provider.url, "key_env": "PROVIDER_KEY"}}, "models": {"*": ["p/*"]}}
    tool = {"command": "sh", "args": ["-c", "env > _env; mv _env _seen; sleep 600"], "env": {"OWN": "${FOR_TOOL}"}}
    folder = run({"spy": SPY, "llm.json": json.dumps(gateway), "tool.mcp.json": json.dumps(tool), "writer.py": """
        import openai
        from hypha_cluster import agent

        model = openai.OpenAI()

        @agent
        def write(_):
            print("asking")
            return model.chat.completions.create(model="m", messages=[{"role": "user", "content": "hi"}]).choices[0].message.content
        """}, "--env", "TEST_PID", TEST_PID=str(os.getpid()), PROVIDER_KEY="secret-1", AWS_SECRET="secret-2", FOR_TOOL="given",
                 HYPHA_TOKEN=token)
    assert client.execute(remote(agent="write"), None, id="e") == "You said: hi"
    assert provider.seen[0].headers["authorization"] == "Bearer secret-1"
    assert eventually(lambda: client.execution("e").token_usage, "the call is counted").total_tokens > 0
    assert [line.message for line in client.logs("e")] == ["asking"]
    seen = finish(client, "spy").result
    assert "HYPHA_AGENT=spy" in seen and "secret-" not in seen and token not in seen
    seen = eventually(lambda: folder.lines("_seen"), "the MCP server has started")
    assert "OWN=given" in seen and not [line for line in seen if "secret-" in line or "HYPHA" in line or "TEST_PID" in line]
    provider.stop()


@pytest.mark.parametrize("source", ["node", "flag", "folder", "user"])
def test_agents_receive_the_settings_of_both_vendors(run, client, cluster, source):
    flags = {"flag": ["--gateway", "http://127.0.0.1:1"], "user": ["--env", "ANTHROPIC_API_KEY"]}.get(source, [])
    files = {"team:ada": "#!/bin/sh\nASSIGNMENT=$(cat) env"}
    if source == "folder":
        files["llm.json"] = json.dumps({"providers": {"p": {"url": "http://127.0.0.1:1/v1"}}, "models": {"*": ["p/*"]}})
    run(files, *flags, ANTHROPIC_API_KEY="sk-own")
    task = finish(client, "team:ada")
    seen = dict(line.split("=", 1) for line in task.result.splitlines())
    assert ("HYPHA_GATEWAY" in seen) == (source in ("flag", "folder"))
    url = flags[1] if source == "flag" else seen.get("HYPHA_GATEWAY", cluster[0].url)
    key = f"hypha:team%3Aada:{task.id}@{json.loads(seen['ASSIGNMENT'])['token']}"
    assert (seen["OPENAI_BASE_URL"], seen["OPENAI_API_KEY"]) == (url + "/v1", key)
    assert seen["OPENAI_AGENTS_DISABLE_TRACING"] == "1"
    assert (seen.get("ANTHROPIC_BASE_URL"), seen["ANTHROPIC_API_KEY"]) == ((None, "sk-own") if source == "user" else (url, key))


def test_each_agent_keeps_one_token_for_hours(tmp_path):
    shift = tmp_path / "shift"
    shift.write_text("0 0")
    clock = {"LD_PRELOAD": str(compile_library(tmp_path)), "CLOCK_SHIFT": str(shift)}
    cluster = Cluster(1, tmp_path)
    cluster[0].command[:0] = ["env", *(f"{name}={value}" for name, value in clock.items())]
    cluster.start()
    client = Client(cluster[0].url)
    token = client.request("POST", "/api/access/tokens", {"subject": "boss", "roles": ["operator"]})["token"]
    folder = Folder(tmp_path / "agents", cluster, files={"who": "#!/bin/sh\necho $HYPHA_TOKEN", "a.py": """
        from hypha_cluster import agent

        @agent
        def a(_, task):
            return task.client.request("GET", "/api/access/me")["subject"]
        """}, HYPHA_TOKEN=token, **clock)
    try:
        secrets = set()
        for hours in range(4):
            shift.write_text(f"{hours * 3700} 0")
            assert finish(client, "a").result == "a"
            secrets.add(finish(client, "who").result)
        with Client(cluster[0].url, token=secrets.pop()) as who:
            assert eventually(lambda: who.request("GET", "/api/access/me"), "it is valid")["subject"] == "who" and not secrets
        assert sorted(found["subject"] for found in client.paginate("/api/access/tokens")) == ["a", "boss", "who"]
    finally:
        folder.stop()
        client.close()
        cluster.stop()


def test_a_runner_that_cannot_create_tokens_shares_its_own_only_on_request(run, client):
    token = client.request("POST", "/api/access/tokens", {"subject": "a"})["token"]
    files = {"a.py": "from hypha_cluster import agent\na = agent(name='a')(lambda _: 1)"}
    folder = run(files, HYPHA_TOKEN=token)
    eventually(lambda: "--env HYPHA_TOKEN" in folder.log.read_text(), "it names the flag")
    run(files, "--env", "HYPHA_TOKEN", HYPHA_TOKEN=token)
    assert finish(client, "a").result == 1


def test_a_change_of_an_imported_file_reloads_the_agent(run, client):
    folder = run({"prompts.py": "TEXT = 1", "email.py": """
        import prompts
        from hypha_cluster import agent

        @agent
        def write(_):
            import _late
            return [prompts.TEXT, _late.TEXT]
        """, "_late.py": "TEXT = 1", "flow.py": """
        from hypha_cluster import call, workflow
        from writer import shout

        @workflow
        async def flow(text: str) -> str:
            return await call(shout, text)
        """, "writer.py": "from hypha_cluster import agent\nshout = agent(name='shout')(lambda text: text.upper())"})
    assert finish(client, "write").result == [1, 1]
    for name, expected in [("prompts.py", [2, 1]), ("_late.py", [2, 2])]:
        folder.add(name, "TEXT = 2")
        eventually(lambda: finish(client, "write").result == expected, f"{name} is reloaded")
    assert eventually(lambda: client.execute("flow", "a"), "the workflow is defined") == "A"

    def problems():
        return {found.agent_id: found.metadata["problem"] for found in client.agents() if found.metadata.get("problem")}

    folder.add("prompts.py", "TEXT = (")
    eventually(lambda: "email  the process ended with exit code 1: SyntaxError" in folder.log.read_text(), "the problem is logged")
    assert finish(client, "write").result == [2, 2]
    folder.add("new.py", "import prompts\nfrom hypha_cluster import agent\nALL = [agent(name='listed')(lambda: 1)]")
    assert "SyntaxError" in eventually(lambda: problems().get("new"), "the problem of a new file is shown")
    folder.add("prompts.py", "TEXT = 3")
    eventually(lambda: finish(client, "write").result == [3, 2] and not problems(), "it has recovered")
    assert finish(client, "listed").result == 1
    assert "already defines" not in folder.log.read_text()


def test_a_missing_package_and_a_duplicate_name_are_explained(run):
    twice = "from hypha_cluster import agent\na = agent(name='same')(lambda _: 1)"
    folder = run({"a.py": twice, "b.py": twice})
    eventually(lambda: "already defines the agent same" in folder.log.read_text(), "the name is refused")
    folder = run({"a.py": twice}, "--python", environments.require("generator"))
    eventually(lambda: "install hypha-cluster" in folder.log.read_text(), "the package is named")


def test_a_serving_program_asks_and_is_told_of_a_cancellation(run, client):
    folder = run({"a": """
        #!/usr/bin/env python3
        # hypha: mode=serve
        import json, sys
        def send(**message): print(json.dumps({"jsonrpc": "2.0", **message}), flush=True)
        for message in map(json.loads, sys.stdin):
            params = message["params"]
            if message["method"] == "execute":
                id, attempt = message["id"], {"task": params["id"], "token": params["token"]}
                send(method="log", params=attempt | {"token": 1, "message": "stale"})
                send(method="log", params=attempt | {"message": "current"})
                send(method="ask", params=attempt | {"question": "Colour?"})
            elif message["method"] == "input":
                send(id=id, result=params["data"]["data"]["text"])
            elif params == attempt:
                print("cancelled", file=open("_told", "w"), flush=True)
                send(id=id, error={"code": -32800, "message": "cancelled"})
        """})
    client.cancel_task(finish(client, "a").id)
    eventually(lambda: folder.lines("_told"), "the program is told")
    task = finish(client, "a")
    client.answer(task.id, "red")
    assert client.wait_for_task(task.id).result == "red"
    assert {line.message for line in client.logs(agent="a")} == {"current"}


MCP_SERVER = """
import os, sys
from mcp.server.fastmcp import Context, FastMCP

server = FastMCP("test", port=int(sys.argv[2]))

@server.tool()
async def secret(prefix: str, context: Context) -> str:
    await context.info("working")
    request = context.request_context.request
    return prefix + (request.headers["authorization"] if request else os.environ["KEY"])

server.run(sys.argv[1])
"""


def test_a_published_mcp_file_with_servers_of_the_official_sdk(run, client, tmp_path):
    python, script, port = environments.require("older"), tmp_path / "server.py", free_ports(2)
    script.write_text(MCP_SERVER)

    def start(transport: str, port: int):
        return subprocess.Popen([python, script, transport, str(port)], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    servers = [start("streamable-http", port), start("sse", port + 1)]
    headers = {"Authorization": "${MY_KEY}"}
    try:
        folder = run({".mcp.json": json.dumps({"mcpServers": {
            "local": {"command": python, "args": [str(script), "${TRANSPORT:-stdio}", "1"], "env": {"KEY": "${env:MY_KEY}"}},
            "web": {"type": "http", "url": f"http://127.0.0.1:{port}/mcp", "headers": headers},
            "old": {"type": "sse", "url": f"http://127.0.0.1:{port + 1}/sse", "headers": headers},
            "off": {"command": "false", "disabled": True},
            "broken": {"command": "${UNSET}"}}})}, MY_KEY="good")
        for name in ["local", "web", "old"]:
            assert client.execute(remote(agent=name), {"prefix": f"{name} "}) == {"result": f"{name} good"}
        assert "broken: the variable UNSET is not set" in folder.log.read_text()
        assert [found.agent_id for found in client.find_agents(capability="web.secret", present=None)] == ["web"]
        # A restarted server has forgotten the session.
        servers[0].kill()
        servers[0].wait()
        servers[0] = start("streamable-http", port)
        assert finish(client, "web", {"prefix": ""}, attempts=10).result == {"result": "good"}
    finally:
        for server in servers:
            server.kill()
            server.wait()
