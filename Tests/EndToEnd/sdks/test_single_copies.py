"""The clients prefer a node that has a peer, and send writes with one copy again when they move (docs/reference/retries.md)."""

import contextlib
import json
import os
import signal
import uuid

import pytest
import requests
from hypha_cluster import Client, NewEvent, agent
from hypha_cluster._request_socket import Reply
from hypha_cluster._single_copies import SingleCopies, Write
from hypha_cluster.testing import eventually, serving

from support.commands import hypha, succeeded
from support.javascript import PACKAGE
from support.keyed_cluster import KeyedCluster
from support.members import LineProcess


@pytest.fixture(scope="module")
def split(tmp_path_factory):
    """The first node is alone. It has the tokens of the agents in `tokens`."""
    with KeyedCluster(tmp_path_factory.mktemp("split")) as cluster:
        cluster.tokens = {name: cluster.token(name) for name in ("ada", "bob")}
        cluster.partition([cluster.nodes[0]])
        yield cluster


def published(node, topic: str) -> list:
    return [event.data for event in node.client().history(topic)][::-1]


def test_a_node_without_a_peer_refuses_only_requests_that_prefer_one(split, one):
    def post(url: str, **headers: str):
        event = {"topic": "plain", "type": "t", "source": "ada"}
        return requests.post(f"{url}/api/events?ack=peer", json=event, headers=headers, timeout=30)

    credential = {"Authorization": f"Bearer {split.tokens['ada']}"}
    refused = post(split.urls[0], Prefer="handling=lenient, peer", **credential)
    assert (refused.status_code, refused.json()["code"], refused.json()["field"]) == (503, "unavailable", "Prefer")
    assert published(split.nodes[0], "plain") == []
    assert post(split.urls[0], **credential).headers["Hypha-Ack"] == "mem:1"
    assert post(split.urls[1], Prefer="peer", **credential).headers["Hypha-Ack"] == "mem:2"
    assert post(one.url, Prefer="peer").headers["Hypha-Ack"] == "mem:1"
    assert requests.get(f"{split.urls[0]}/health", headers={"Prefer": "peer"}, timeout=30).ok


def test_every_client_leaves_a_node_without_a_peer_before_it_writes(split, javascript, tmp_path, caplog):
    token, large = split.tokens["ada"], "x" * 200_000
    with Client(split.urls, token=token) as client:
        client.publish("moved", "t", "python")
    with Client(split.urls, token=token) as client:
        client.set_context("python", large, namespace="moved")
        assert client.get_context("python", namespace="moved").value == large
    with Client(split.urls, token=token) as client:
        files = [client.upload(b"python").digest]
    javascript([], """
        await connect("ada", given.urls).publish("moved", "t", "javascript");
        await connect("ada", given.urls).setContext("javascript", "y".repeat(200_000), { namespace: "moved" });
        assert.deepEqual(errors, []);
    """, {"ada": token}, urls=split.urls)

    def command(*arguments: str) -> str:
        done = hypha(*arguments, HYPHA_NODES=",".join(split.urls), HYPHA_TOKEN=token)
        assert done.stderr == ""
        return succeeded(done)

    command("event", "publish", "moved", "t", '"swift"', "--agent", "ada")
    command("context", "set", "moved", "swift", "7")
    assert "7" in command("context", "get", "moved", "swift"), "the next command reads on the same side"
    (tmp_path / "file").write_text("swift" * 100_000)
    files.append(json.loads(command("blob", "put", str(tmp_path / "file")))["$blob"])

    lone, other = split.nodes[0], split.nodes[1]
    assert sorted(published(other, "moved")) == ["javascript", "python", "swift"]
    assert [len(str(entry.value)) for entry in other.client().list_context(namespace="moved")] == [200_000, 200_000, 1]
    assert [other.client().file(digest).read()[:5] for digest in files] == [b"pytho", b"swift"]
    assert published(lone, "moved") == list(lone.client().list_context(namespace="moved")) == []
    assert "one copy" not in caplog.text


def test_a_client_without_a_better_node_continues_and_warns_once(split, one, javascript, caplog):
    token = split.tokens["ada"]
    for url, warnings in (one.url, 0), (split.urls[0], 1):
        credential = token if warnings else ""
        with Client(url, agent="ada", token=credential) as client:
            for _ in range(3):
                client.publish("warned", "t")
        assert caplog.text.count("only one copy") == warnings
        javascript([], """
            const client = connect("ada", given.url);
            for (let count = 0; count < 3; count++) await client.publish("warned", "t");
            assert.deepEqual(errors.map((error) => error.name), Array(given.warnings).fill("SingleCopy"));
        """, {"ada": credential}, url=url, warnings=warnings)
        done = hypha("blob", "put", __file__, "--node", url, HYPHA_TOKEN=credential)
        assert (done.returncode, done.stderr.count("only one copy")) == (0, warnings)
    assert len(published(split.nodes[0], "warned")) == 6


@contextlib.contextmanager
def frozen(nodes):
    """The clients cannot reach these nodes."""
    for node in nodes:
        os.kill(node._process.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for node in nodes:
            os.kill(node._process.pid, signal.SIGCONT)


class JavaScriptClient(LineProcess):
    """Calls one method of a client for each line."""

    def __init__(self, nodes: list[str], token: str):
        script = f"""
            import {{ createInterface }} from "node:readline";
            import {{ Client }} from "{(PACKAGE / "src/index.mjs").as_uri()}";
            const client = new Client();
            for await (const line of createInterface(process.stdin)) {{
              const [method, ...values] = JSON.parse(line);
              console.log(JSON.stringify((await client[method](...values)) ?? null));
            }}
        """
        super().__init__(["node", "--input-type=module", "-e", script], "bob", nodes, token)

    def call(self, *values):
        self.send(values)
        return self.receive()


def test_a_write_during_which_the_node_loses_its_peers_follows_its_client(tmp_path):
    with KeyedCluster(tmp_path) as cluster, contextlib.closing(JavaScriptClient(cluster.urls, cluster.token("bob"))) as bob:
        ada, (lone, *others) = cluster.agent("ada"), cluster.nodes
        ada.publish("python", "t", 0)
        bob.call("publish", "javascript", "t", 0)
        eventually(lambda: all(published(node, "python") and published(node, "javascript") for node in others), "all have the first")
        for node in others:
            node.kill()
        bob.send(["publish", "javascript", "t", 1])
        ada.publish("python", "t", 1)
        bob.receive()
        lone.kill()
        for node in others:
            node.restart()
        ada.publish("python", "t", 2)
        bob.call("publish", "javascript", "t", 2)
        eventually(lambda: published(others[0], "python") == published(others[0], "javascript") == [0, 1, 2], "none is lost")


def test_writes_with_one_copy_follow_their_client_and_overwrite_nothing(tmp_path, caplog):
    with KeyedCluster(tmp_path) as cluster, contextlib.closing(JavaScriptClient(cluster.urls, cluster.token("bob"))) as bob:
        ada, (lone, other, _) = cluster.agent("ada"), cluster.nodes
        cluster.partition([lone])
        with frozen(cluster.nodes[1:]):
            ada.publish("python", "t", 0)
            ada.publish_many(NewEvent("python", "t", number) for number in (1, 2))
            kept, cancelled = (ada.post_task("count", number).id for number in range(2))
            ada.cancel_task(cancelled)
            ada.set_context("python", "earlier")
            for number in range(3):
                bob.call("publish", "javascript", "t", number)
            bob.call("cancelTask", bob.call("postTask", "count", 2)["id"])
            bob.call("setContext", "javascript", "earlier")
        lone.kill()
        for key in "python", "javascript":
            other.client().set_context(key, "later")

        ada.publish("python", "t", 3)
        bob.call("publish", "javascript", "t", 3)
        assert published(other, "python") == published(other, "javascript") == [0, 1, 2, 3]
        assert [task["id"] for task in other.client().paginate("/api/tasks")] == [kept]
        assert "cannot be sent again" in caplog.text

        lone.restart()
        cluster.heal()
        eventually(lambda: len(list(other.client().paginate("/api/tasks"))) == 3, "the first node has merged its writes")
        assert published(other, "python") == published(other, "javascript") == [0, 1, 2, 3]
        assert [other.client().get_context(key).value for key in ("python", "javascript")] == ["later", "later"]


@pytest.mark.soak
def test_a_write_that_has_arrived_is_not_sent_again(tmp_path):
    with KeyedCluster(tmp_path) as cluster, contextlib.closing(JavaScriptClient(cluster.urls, cluster.token("bob"))) as bob:
        ada, (lone, other, _) = cluster.agent("ada"), cluster.nodes
        cluster.partition([lone])
        with frozen(cluster.nodes[1:]):
            tasks = [ada.post_task("count", 1).id, bob.call("postTask", "count", 2)["id"]]
        cluster.heal()
        operator = other.client()
        for task in tasks:
            eventually(lambda: operator.request("GET", f"/api/tasks/{task}"), "the task has arrived")
            operator.cancel_task(task)
            operator.delete_task(task)
        lone.kill()
        ada.publish("later", "t")
        bob.call("publish", "later", "t")
        assert list(operator.paginate("/api/tasks")) == []


@pytest.mark.soak
def test_a_client_reads_its_writes_after_it_has_left_a_node_that_still_runs(tmp_path):
    with KeyedCluster(tmp_path) as cluster, contextlib.closing(JavaScriptClient(cluster.urls, cluster.token("bob"))) as bob:
        ada, (lone, other, _) = cluster.agent("ada"), cluster.nodes
        cluster.partition([lone])
        with frozen(cluster.nodes[1:]):
            ada.publish("left", "t", "python")
            bob.call("publish", "left", "t", "javascript")
        eventually(lambda: list(ada.history("left")) and bob.call("request", "GET", "/api/events/topic/left")
                   and sorted(published(other, "left")) == ["javascript", "python"], "both clients have moved")
        ada.publish("left", "t", "later")
        assert len(list(ada.history("left"))) == 3


@pytest.mark.soak
def test_a_worker_stays_with_the_node_that_gives_it_tasks(tmp_path):
    @agent
    def echo(text: str, task) -> str:
        task.client.publish("worked", "t", text)
        return text

    with KeyedCluster(tmp_path) as cluster, serving(echo, client=cluster.agent("echo")):
        cluster.partition([cluster.nodes[0]])
        assert cluster.nodes[0].client().execute(echo, "here") == "here"
        assert published(cluster.nodes[0], "worked") == ["here"]


@pytest.mark.parametrize(("size", "kept"), [(10, 1000), (1 << 20, 7)])
def test_the_memory_for_writes_is_limited(size, kept):
    copies = SingleCopies()
    for _ in range(kept + 1):
        assert not copies.has_irreplaceable("a")
        content = json.dumps({"id": str(uuid.uuid4()), "data": "x" * size}).encode()
        copies.add(Write(None, "POST", "/api/events", {}, content, idempotent=True), "a", Reply(201, b"", b""), "clock")
    assert copies.has_irreplaceable("a") and len(copies.take("b")) == kept
