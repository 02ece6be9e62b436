"""The command line, as a person at a terminal uses it."""

import json
import os
import queue
import re
import shlex
import shutil
import signal
import subprocess
import threading
import time
import uuid

import pytest
import requests

from support.cluster import clean_environment, free_ports, hypha_binary, poll
from support.commands import hypha, succeeded
from support.events import event
from support.rawsocket import CLOSE, WebSocketWire
from support.world import call

NOUNS = ["signal", "agent", "chat", "member", "event", "group", "message", "context", "blob", "task", "workflow", "execution", "approval",
         "log", "prompt-agent", "cost", "budget", "token", "role", "tenant", "key", "retention", "data", "upgrade", "bench"]
SINGLE_WORDS = ["serve", "init", "cluster", "demo", "health", "usage", "run", "llm", "mcp", "bridge", "forward", "can", "login", "env", "cert",
                "completions", "man"]


class Terminal:
    """A long-running command whose output is read line by line."""

    def __init__(self, *arguments: str, **variables: str):
        self.child = subprocess.Popen([hypha_binary(), *arguments], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                                      stderr=subprocess.PIPE, text=True, env=clean_environment(**variables))
        self.lines: queue.Queue[str] = queue.Queue()
        self.errors: list[str] = []
        threading.Thread(target=lambda: [self.lines.put(line) for line in self.child.stdout], daemon=True).start()
        threading.Thread(target=lambda: [self.errors.append(line) for line in self.child.stderr], daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.child.poll() is None:
            self.child.terminate()
            try:
                self.child.wait(10)
            except subprocess.TimeoutExpired:
                self.child.kill()
                self.child.wait(10)

    def line_with(self, text: str, seconds: float = 20) -> str:
        """The next line of standard output that holds a text."""
        deadline = time.monotonic() + seconds
        seen = []
        while (left := deadline - time.monotonic()) > 0:
            try:
                seen.append(self.lines.get(timeout=left))
            except queue.Empty:
                break
            if text in seen[-1]:
                return seen[-1]
        raise AssertionError(f"{text!r} did not come within {seconds} s; output {seen}, errors {self.errors[-20:]}")


# Help and mistakes


@pytest.mark.parametrize("flag", ["--help", "-h", "help"])
def test_help_names_every_command(flag):
    text = succeeded(hypha(flag))
    for word in NOUNS + SINGLE_WORDS:
        assert f"\n  {word} " in text, f"{word} is missing"


@pytest.mark.parametrize("word", NOUNS + SINGLE_WORDS)
def test_each_command_has_help(word):
    verbs = re.findall(r"^  ([\w-]+)  ", succeeded(hypha(word, "--help")), re.M) if word in NOUNS else [""]
    assert verbs
    for verb in verbs:
        command = f"{word} {verb}".strip()
        text = succeeded(hypha(*command.split(), "--help"))
        assert f"usage: hypha {command}" in text and "examples:" in text


def test_the_version_is_that_of_the_node(one):
    assert succeeded(hypha("--version")).strip() == f"hypha {one.get('/health').json()['version']}"


@pytest.mark.parametrize("arguments, words", [
    ([], ["command", "serve"]),
    (["sreve"], ["sreve", "serve"]),
    (["serve", "--nmae", "x"], ["--nmae", "--name"]),
    (["serve", "--name"], ["--name", "value"]),
    (["serve", "--http", "5000"], ["--http", "HOST:PORT", "5000"]),
    (["serve", "--http", "127.0.0.1:70000"], ["--http", "70000"]),
    (["serve", "--gossip", "127.0.0.1:x"], ["--gossip", "HOST:PORT"]),
    (["serve", "--join", "127.0.0.1:1,nowhere:x"], ["--join", "nowhere"]),
    (["serve", "--profile", "slow"], ["--profile", "lan", "fast", "slow"]),
    (["serve", "--decay", "1.5"], ["--decay", "0.995"]),
    (["serve", "--config", "/nonexistent/file"], ["--config", "/nonexistent/file"]),
    (["serve", "stray"], ["stray"]),
    (["cluster", "--nodes", "0"], ["--nodes", "1"]),
    (["event", "publish", "a", "b"], ["--agent", "HYPHA_AGENT"]),
    (["event", "publish", "a", "b", "{", "--agent", "ada"], ["DATA", "JSON"]),
    (["task"], ["post", "cancel"]),
    (["task", "cancle", "t"], ["cancle", "did you mean cancel?"]),
    (["chats", "lab", "--say", "on friday?", "--agent", "ada"], ["'lab' is not a verb of hypha chat"]),
    (["events", "--scope", "a", "--trace", "b"], ["--scope", "--trace"]),
    (["bench"], ["post", "fanout"]),
    (["bench", "post", "--connections", "many"], ["--connections", "many"]),
], ids=lambda value: " ".join(value) or "nothing" if isinstance(value, list) else None)
def test_a_usage_error_names_the_expected_input(arguments, words):
    done = hypha(*arguments)
    assert done.returncode == 2 and done.stdout == "", done
    for word in words:
        assert word in done.stderr, f"{word!r} is not in {done.stderr!r}"
    assert "--help" in done.stderr


def test_a_bad_variable_is_named():
    done = hypha("serve", HYPHA_HTTP="here")
    assert done.returncode == 2 and "HYPHA_HTTP" in done.stderr and "here" in done.stderr


def test_an_unknown_variable_is_refused():
    done = hypha("serve", HYPHA_HTPP="127.0.0.1:0")
    assert done.returncode == 2 and "HYPHA_HTPP" in done.stderr and "HYPHA_HTTP" in done.stderr


def test_a_bad_line_in_a_config_file_is_named(tmp_path):
    file = tmp_path / "node.conf"
    file.write_text("# a node\nname = n1\nhtpp = 127.0.0.1:5000\n")
    done = hypha("serve", "--config", str(file))
    assert done.returncode == 2 and f"{file}:3" in done.stderr and "http" in done.stderr


def test_the_node_does_not_start_if_its_port_is_in_use(one):
    done = hypha("serve", "--http", f"{one.host}:{one.http}", "--gossip", f"{one.host}:{free_ports(1)}")
    assert done.returncode == 1 and str(one.http) in done.stderr, done


def test_an_unreachable_node_is_reported():
    url = f"http://127.0.0.1:{free_ports(1)}"
    for command in (["members"], ["signals"], ["events"], ["event", "publish", "a", "done", "--agent", "b"]):
        done = hypha(*command, "--node", url)
        assert done.returncode == 1 and url in done.stderr, done


# Settings


def test_flags_override_variables_which_override_the_config_file(tmp_path):
    http, gossip = free_ports(1), free_ports(1)
    file = tmp_path / "node.conf"
    file.write_text(f"name = from-file\nhttp = 127.0.0.1:1\ngossip = 127.0.0.1:{gossip} # for peers\nprofile = fast\n")
    with Terminal("serve", "--config", str(file), HYPHA_HTTP=f"127.0.0.1:{http}", HYPHA_NAME="from-variable"):
        shown = poll(lambda: json.loads(succeeded(hypha("members", "--json", HYPHA_NODES=f"http://127.0.0.1:{http}"))
                                        .splitlines()[0]), 20, "the node responds")
    assert f"127.0.0.1:{gossip}" in json.dumps(shown) and "from-variable" in json.dumps(shown)


def test_a_node_may_listen_on_more_than_one_address():
    ports = [free_ports(1), free_ports(1)]
    flags = [word for port in ports for word in ("--http", f"127.0.0.1:{port}")]
    with Terminal("serve", *flags, "--gossip", f"127.0.0.1:{free_ports(1)}"):
        for port in ports:
            poll(lambda: hypha("members", "--node", f"127.0.0.1:{port}").returncode == 0, 20, f"port {port} responds")


def test_listening_beyond_loopback_takes_a_flag():
    http = free_ports(1)
    flags = ["serve", "--http", f"0.0.0.0:{http}", "--gossip", f"127.0.0.1:{free_ports(1)}"]
    done = hypha(*flags)
    assert done.returncode == 2 and all(word in done.stderr for word in ("--lan", "TLS", "--insecure"))
    with Terminal(*flags, "--insecure") as node:
        poll(lambda: any("--insecure" in line for line in node.errors), 20, "a warning")
        poll(lambda: hypha("members", "--node", f"127.0.0.1:{http}").returncode == 0, 20, "it serves all the same")
        health = requests.get(f"http://127.0.0.1:{http}/health", timeout=5).json()
        assert health["insecure"] is True and health["joined"] is True


def test_logs_can_be_json():
    with Terminal("serve", "--http", f"127.0.0.1:{free_ports(1)}", "--gossip", f"127.0.0.1:{free_ports(1)}",
                  "--log-format", "json", "--log-level", "debug") as node:
        poll(lambda: len(node.errors) >= 1, 20, "a line")
        for line in list(node.errors):
            assert isinstance(json.loads(line), dict)


# Clients


def test_members(three):
    text = succeeded(hypha("members", "--node", three[1].url))
    for node in three:
        assert re.search(rf"\b{node.name}\b.*\balive\b.*\bvoter\b", text), text
    found = [json.loads(line) for line in succeeded(hypha("members", "--node", three[1].url, "--json")).splitlines()]
    for node in three:
        assert node.gossip_address in json.dumps(found)


def test_signals_and_their_events_are_read_at_another_node(three):
    scope = f"cli.{uuid.uuid4()}"

    def send(verb, *flags):
        out = succeeded(hypha("signal", verb, scope, "passkeys", "--node", three[0].url, "--agent", "ada", *flags))
        return re.search(r"[0-9a-f-]{36}", out)[0]

    first = send("propose", "--trace", "t-1")
    own = str(uuid.uuid4())
    assert send("reward", "--value", "0.5", "--parent", first, "--id", own) == own
    stored = three[0].get(f"/api/events/{own}").json()
    assert stored["payload"] == {"value": 0.5, "pattern": "passkeys"} and stored["parent_ids"] == [first]

    other = three[2]
    poll(lambda: other.get(f"/api/events/{own}").status_code == 200, 5, "the event is everywhere")
    shown = succeeded(hypha("signals", "--node", other.url, "--scope", scope))
    assert scope in shown and "passkeys" in shown and "0.9" in shown
    exact = [json.loads(line) for line in
             succeeded(hypha("signals", "--node", other.url, "--scope", scope, "--json")).splitlines()]
    assert [(s["pattern"], s["scope"]) for s in exact] == [("passkeys", scope)]
    assert succeeded(hypha("signals", "--node", other.url, "--scope", "nowhere", "--json")) == ""

    listed = [json.loads(line) for line in
              succeeded(hypha("events", "--node", other.url, "--scope", scope, "--json")).splitlines()]
    assert [e["id"] for e in listed] == [first, own], "the newest last, where a terminal's prompt is"
    assert [json.loads(line)["id"] for line in
            succeeded(hypha("events", "--node", other.url, "--trace", "t-1", "--json")).splitlines()] == [first]
    assert own in succeeded(hypha("event", "show", own, "--node", other.url))
    text = succeeded(hypha("events", "--node", other.url, "--scope", scope, "--limit", "1"))
    assert "reward" in text and "proposal" not in text


def test_events_are_published_and_listed(one):
    at, topic = ("--node", one.url), f"cli.{uuid.uuid4().hex}"

    def publish(*operands):
        return succeeded(hypha("event", "publish", *operands, *at, "--agent", "ada")).strip()

    def ids(*flags):
        return [json.loads(line)["id"] for line in succeeded(hypha("events", *at, "--json", *flags)).splitlines()]

    first = publish(f"{topic}.a", "requested", '{"target":"docs"}')
    between = one.emit(event(scope=topic))["id"]
    last = publish(f"{topic}.b", "done")
    assert ids("--topic", f"{topic}.a") == [first] and ids("--topic", f"{topic}.>") == [first, last]
    assert [found for found in ids() if found in (first, between, last)] == [first, between, last]
    assert len(ids("--limit", "2")) == 2
    line = succeeded(hypha("events", *at, "--topic", f"{topic}.a"))
    assert line.split()[1:] == ["requested", f"{topic}.a", "ada", '{"target":"docs"}', first]
    assert listed(one, "event", "show", first)[0]["data"] == {"target": "docs"}


def test_errors_from_the_node_are_printed(one):
    own = str(uuid.uuid4())
    flags = ["event", "publish", "a", "done", "--node", one.url, "--agent", "ada", "--id", own]
    succeeded(hypha(*flags, "--trace", "t"))
    done = hypha(*flags, "--trace", "other")
    assert done.returncode == 1 and own in done.stderr, done
    missing = hypha("event", "show", str(uuid.uuid4()), "--node", one.url)
    assert missing.returncode == 1 and missing.stderr


def listed(node, *command: str) -> list[dict]:
    return [json.loads(line) for line in succeeded(hypha(*command, "--node", node.url, "--json")).splitlines()]


def test_the_lists_show_what_agents_do(one):
    own = uuid.uuid4().hex[:8]
    ada, bob, chat = f"ada-{own}", f"bob-{own}", f"plans-{own}"
    at = ["--node", one.url]
    for agent in (ada, bob):
        assert one.request("PUT", f"/api/agents/{agent}", json={"capabilities": [own]}).status_code == 201
    text = succeeded(hypha("agent", "find", *at, "--capability", own, "--all"))
    assert ada in text and bob in text and "2 agents" in text
    assert own in succeeded(hypha("agent", "show", bob, *at)) and listed(one, "agent", "show", bob)[0]["agent_id"] == bob

    task = succeeded(hypha("task", "post", *at, "sum it up", "--capability", own, "--agent", ada)).strip()
    assert [row["id"] for row in listed(one, "tasks", "--capability", own)] == [task]
    assert re.search(rf"{task}\s+open\s+{ada}.*sum it up", succeeded(hypha("tasks", *at, "--capability", own)))
    assert "sum it up" in succeeded(hypha("task", "show", task, *at))

    one.post("/api/chats", {"id": chat, "chat_type": "group", "created_by": ada, "participants": [bob], "topic": "x"})
    succeeded(hypha("chat", "say", chat, "on friday?", *at, "--agent", bob))
    assert chat in succeeded(hypha("chats", *at, "--agent", ada))
    assert re.search(rf"{bob}\s+on friday\?", succeeded(hypha("chat", "read", chat, *at, "--agent", ada)))

    succeeded(hypha("message", "send", bob, "how far?", *at, "--agent", ada))
    assert re.search(rf"{ada}\s+{bob}\s+notification\s+how far\?", succeeded(hypha("messages", "--agent", bob, *at)))
    assert [row["content"] for row in listed(one, "messages", "--agent", ada, "--all")] == ["how far?"]
    assert listed(one, "messages", "--agent", ada) == [] and listed(one, "messages")[-1]["receiver"] == bob

    succeeded(hypha("context", "set", own, "goal", *at, '{"ship":"friday"}', "--agent", ada))
    assert json.loads(succeeded(hypha("context", "get", own, "goal", *at))) == {"ship": "friday"}
    assert "friday" in succeeded(hypha("context", "list", own, *at)) and own in succeeded(hypha("context", "list", *at))
    for key in "draft1", "draft2":
        succeeded(hypha("context", "set", own, key, "-1", *at))
    assert "draft2" in succeeded(hypha("context", "list", own, *at, "--prefix", "draft", "--reverse", "--limit", "1"))
    assert "--prefix" in hypha("context", "clear", own, *at, "--prefix", "").stderr
    assert succeeded(hypha("context", "clear", own, *at, "--prefix", "draft")) == "deleted 2 keys\n"
    succeeded(hypha("context", "delete", own, "goal", *at))
    gone = hypha("context", "get", own, "goal", *at)
    assert gone.returncode == 1 and "no key goal" in gone.stderr

    assert listed(one, "groups") == one.get("/api/groups").json()


def test_health_reports_through_its_exit_code(one):
    assert "n1 is ready" in succeeded(hypha("health", "--node", one.url))
    nobody = hypha("health", "--alive", "--node", f"127.0.0.1:{free_ports(1)}")
    assert nobody.returncode == 1 and "cannot connect to" in nobody.stderr


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_shells_accept_the_completions(shell, tmp_path):
    script = tmp_path / "hypha"
    script.write_text(succeeded(hypha("completions", shell)))
    if not shutil.which(shell):
        pytest.skip(f"{shell} is missing")
    done = subprocess.run([shell, "-n", str(script)], capture_output=True, text=True)
    assert done.returncode == 0 and not done.stderr, done.stderr


def test_bash_completes_commands_flags_and_values(tmp_path):
    script = tmp_path / "hypha"
    script.write_text(succeeded(hypha("completions", "bash")))

    def completed(*words: str) -> set[str]:
        completion = f"source {script}; COMP_WORDS=({' '.join(map(shlex.quote, words))}); COMP_CWORD={len(words) - 1}; _hypha; " \
              'printf "%s\\n" "${COMPREPLY[@]}"'
        done = subprocess.run(["bash", "-c", completion], capture_output=True, text=True, check=True)
        return set(done.stdout.split())

    assert {"member", "message"} == completed("hypha", "me")
    assert {"--profile", "--public-url"} == completed("hypha", "serve", "--p")
    assert {"lan", "fast"} == completed("hypha", "serve", "--profile", "")
    assert {"--status"} == completed("hypha", "tasks", "--s") == completed("hypha", "tasks", "delete", "--s")
    assert {"restore", "resume"} == completed("hypha", "data", "r")
    assert {"--accept-loss"} == completed("hypha", "data", "restore", "--a")


def test_events_are_followed(three):
    scope = f"watch{uuid.uuid4().hex[:6]}"
    with Terminal("event", "follow", "--node", three[2].url, "--scope", f"{scope}.>", "--json") as watch, \
            Terminal("event", "follow", "--node", three[2].url, "--topic", f"{scope}.*") as topics, \
            Terminal("event", "follow", "--node", three[2].url) as everything:
        poll(lambda: all("watching" in "".join(one.errors) for one in (watch, topics, everything)), 20,
             "every watcher has subscribed")
        three[0].emit(event(scope="elsewhere"))
        last = three[0].emit(event(scope=f"{scope}.last"))
        assert json.loads(watch.line_with(""))["id"] == last["id"]
        everything.line_with(f"{scope}.last")
        three[0].emit({"topic": f"{scope}.job", "type": "done", "source": "ada"})
        assert topics.line_with("").split()[1:4] == ["done", f"{scope}.job", "ada"]
        everything.line_with(f"{scope}.job")
        watch.child.send_signal(signal.SIGINT)
        assert watch.child.wait(5) in (0, 130, -signal.SIGINT)


def test_events_follows_pages_that_end_early(make_cluster):
    node = make_cluster(1).start()[0]
    node.emit({"topic": "small.a", "type": "t", "source": "ada"})
    for _ in range(20):
        node.emit({"topic": "big", "type": "t", "source": "ada", "data": "x" * 900_000})
    for pattern, count in ("small.>", 1), ("big", 20):
        assert succeeded(hypha("events", "--node", node.url, "--topic", pattern)).count(" ada ") == count


def test_commands_leave_a_frozen_node(make_cluster):
    frozen, healthy = make_cluster(2).start()
    nodes = f"{frozen.url},{healthy.url}"
    with Terminal("event", "follow", "--node", nodes, "--topic", "after") as watch:
        poll(lambda: watch.errors, 20, "the watcher has subscribed")
        frozen.child.send_signal(signal.SIGSTOP)
        try:
            mcp = subprocess.run([hypha_binary(), "mcp", "--node", nodes], input='{"jsonrpc":"2.0","id":1,"method":"ping"}\n',
                                 capture_output=True, text=True, timeout=60, env=clean_environment())
            assert "result" in json.loads(mcp.stdout), mcp
            watch.line_with(healthy.emit({"topic": "after", "type": "t", "source": "ada"})["id"], 60)
        finally:
            frozen.kill()


def test_tasks_and_workflows_take_a_concurrency_key(one):
    at, key = ("--node", one.url), ("--concurrency-key", "from-the-cli")
    call(one, "PUT", "/api/workflows/keyed", {"steps": [{"id": "s", "wait": {"for_ms": 1}}]})
    assert listed(one, "workflow", "run", "keyed", "1", *key)[0]["concurrency_key"] == key[1]
    ids = [succeeded(hypha("task", "post", *at, "d", "--capability", "keyed", "--agent", "ada", *flags)).strip() for flags in (key, ())]
    assert [task["id"] for task in listed(one, "tasks", *key)] == ids[:1]


def test_a_task_is_cancelled_by_its_poster(one):
    [task] = listed(one, "task", "post", "d", "--capability", "unwanted", "--agent", "ada")
    refused = hypha("task", "cancel", task["id"], "--agent", "bob", "--node", one.url)
    assert refused.returncode == 1 and "403" in refused.stderr
    assert listed(one, "task", "cancel", task["id"], "--agent", "ada")[0]["status"] == "cancelled"
    assert call(one, "GET", f"/api/tasks/{task['id']}")["status"] == "cancelled"


def test_a_workflow_is_defined_approved_rejected_and_deleted(one, tmp_path):
    file = tmp_path / "ship.json"
    file.write_text(json.dumps({"steps": [{"id": "ok", "approve": {"question": "Ship?"}}]}))
    listed(one, "workflow", "set", "ship", str(file))
    assert "ship" in [workflow["name"] for workflow in listed(one, "workflows")]
    assert succeeded(hypha("workflow", "show", "ship", "--node", one.url)).startswith("ok  (approve")
    for verb, status in ("approve", "completed"), ("reject", "failed"):
        call(one, "POST", "/api/workflows/ship/execute?wait_ms=50", {"id": f"ship-{verb}"})
        listed(one, "execution", verb, f"ship-{verb}", "ok", "--agent", "ann")
        assert call(one, "GET", f"/api/executions/ship-{verb}?wait_ms=20000")["status"] == status
    assert listed(one, "workflow", "delete", "ship") == []
    assert "ship" not in [workflow["name"] for workflow in listed(one, "workflows")]


@pytest.mark.parametrize("line, message", [
    ("context get plans watch", "reserved"), ("task post x", "--agent is missing"), ("bridge a:1 --topic a.>.b", "--topic: expected"),
])
def test_a_mistake_is_reported_before_any_request(line, message):
    done = hypha(*line.split())
    assert done.returncode == 2 and message in done.stderr, done.stderr


# A cluster in one command


def test_cluster(tmp_path):
    http, gossip = free_ports(3), free_ports(3)
    with Terminal("cluster", "--nodes", "3", "--http-port", str(http), "--gossip-port", str(gossip)) as cluster:
        ready = cluster.line_with("ready:")
        urls = [f"http://127.0.0.1:{http + n}" for n in range(3)]
        assert all(url in ready for url in urls), ready
        text = succeeded(hypha("members", "--node", urls[2]))
        assert text.count("alive") == 3, text
        out = succeeded(hypha("event", "publish", "a.b", "done", "--node", urls[0], "--agent", "ada"))
        id = re.search(r"[0-9a-f-]{36}", out)[0]
        poll(lambda: hypha("event", "show", id, "--node", urls[1]).returncode == 0, 10, "the event is at another node")
        children = children_of(cluster.child.pid)
        assert len(children) == 3, "real processes, one for each node"
        assert any(line.startswith("node-2") for line in cluster.errors), "logs carry the node's name in front"
        cluster.child.send_signal(signal.SIGINT)
        assert cluster.child.wait(10) == 0
        assert not [pid for pid in children if os.path.exists(f"/proc/{pid}")], "a node outlived its cluster"


def test_a_cluster_that_is_killed_leaves_no_node_behind():
    http, gossip = free_ports(2), free_ports(2)
    with Terminal("cluster", "--nodes", "2", "--http-port", str(http), "--gossip-port", str(gossip)) as cluster:
        cluster.line_with("ready:")
        children = children_of(cluster.child.pid)
        cluster.child.kill()
        poll(lambda: not [pid for pid in children if os.path.exists(f"/proc/{pid}")], 10, "the nodes have ended too")


def children_of(parent: int) -> list[int]:
    """The processes whose parent this is, from /proc."""
    found = []
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            try:
                with open(f"/proc/{entry}/stat") as stat:
                    if int(stat.read().rpartition(")")[2].split()[1]) == parent:
                        found.append(int(entry))
            except (FileNotFoundError, ProcessLookupError):
                continue
    return found


# Shutdown


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_node_leaves_the_cluster_on_shutdown(make_cluster, number):
    cluster = make_cluster(3).start()
    leaver = cluster[2]
    subscriber = WebSocketWire(leaver.host, leaver.http)
    # Neither an idle keep-alive connection nor an incomplete request may delay the shutdown.
    assert leaver.get("/health").status_code == 200
    stored = leaver.emit(event(scope="last.words"))
    began = time.monotonic()
    leaver.child.send_signal(number)
    while True:
        opcode, payload = subscriber.next_frame()
        if opcode == CLOSE:
            break
    assert int.from_bytes(payload[:2], "big") == 1001
    assert leaver.child.wait(5) == 0, leaver.log(20)
    assert time.monotonic() - began < 5
    for node in cluster.nodes[:2]:
        poll(lambda: [m["state"] for m in node.get("/api/cluster").json()["members"] if m["name"] == leaver.name]
             == ["left"], 5, f"{node.name} knows that {leaver.name} has left")
        assert node.reachable() == 2
        assert node.get(f"/api/events/{stored['id']}").status_code == 200, "the last event was not handed over"


# Measuring


def test_bench_post(one):
    text = succeeded(hypha("bench", "post", "--node", one.url, "--duration", "0.5s", "--warmup", "0.1s",
                           "--connections", "4"))
    assert re.search(r"\d", text) and "p99" in text.lower(), text
    result = json.loads(succeeded(hypha("bench", "post", "--node", one.url, "--duration", "0.5s", "--warmup", "0.1s",
                                        "--connections", "4", "--json")))
    assert isinstance(result, dict) and result
    assert one.alive() and len(one.get("/api/events").json()) == 100


def test_bench_fanout(three):
    nodes = ",".join(node.url for node in three)
    text = succeeded(hypha("bench", "fanout", "--node", nodes, "--duration", "0.5s", "--warmup", "0.1s",
                           "--subscribers", "30", "--publishers", "2"))
    assert re.search(r"\d", text) and "p99" in text.lower(), text
    result = json.loads(succeeded(hypha("bench", "fanout", "--node", nodes, "--duration", "0.5s", "--warmup", "0.1s",
                                        "--subscribers", "30", "--publishers", "2", "--rate", "100", "--json")))
    assert isinstance(result, dict) and result
    assert all(node.alive() for node in three)


def test_a_benchmark_of_nothing_fails():
    url = f"http://127.0.0.1:{free_ports(1)}"
    for kind in ("post", "fanout"):
        done = hypha("bench", kind, "--node", url, "--duration", "0.5s")
        assert done.returncode == 1 and url.removeprefix("http://") in done.stderr, done
