"""Takes a cluster through a history that leaves every kind of state, and stores it as `fixture.py` describes."""

import contextlib
import json
import shutil
import sys
import threading
from pathlib import Path
from urllib.parse import quote

import requests

from support.access import bearer
from support.cluster import PROGRAMS, poll
from support.compatibility import kinds, state
from support.compatibility.fixture import Fixture, Past, authority, observe
from support.durable import copy_like_a_disk_image, replica
from support.events import bus
from support.gateways import HELLO, Gateway
from support.history import SMALL_LOG, create_group, eventually, open_stream, publish, stored
from support.provider import Provider
from support.quarantine import poisoned
from support.retention import consume
from support.world import DAY, HOUR, MINUTE, call, settle

# 2020-01-01. Fixtures are years old from the start, so a test that depends on their age fails at once.
BEGINNING = 1_577_836_800


def evict(node):
    """Moves the earlier events to the archive, and causes snapshots."""
    publish(node, "filler", 50, size=50_000)


def age(world: Past, script: state.Script):
    """Leaves the state that only time creates: summed costs, and an expired log."""
    script.post("/api/costs", {"agent_id": "ada", "model": "old", "prompt_tokens": 1, "completion_tokens": 2})
    create_group(script.node, "builders", "jobs")
    assert publish(script.node, "jobs", 2, size=1) == consume(script.node, "builders", "jobs", 2)
    world.elapse(1)
    poisoned(world)
    evict(script.node)
    world.elapse(40 * DAY)

    def has_aged():
        # A group expires logs when it writes its progress.
        assert publish(script.node, "jobs", 1, size=1) == consume(script.node, "builders", "jobs", 1)
        world.elapse(10 * MINUTE)
        export = world.hypha("data", "export", script.node.data)
        return '"name":"logs"' in export and '"name":"earlier_spend/' in export

    poll(has_aged, 60, "the costs are summed, and the first log has expired")


def fill_in(script: state.Script, node):
    """Stores the node's responses to the script's requests, once its chat no longer changes."""
    # A read marks messages as delivered, after a delay.
    poll(lambda: all(one["status"] != "sent" for one in call(node, "GET", "/api/chats/planning/messages", agent="bob")), 30, "all are delivered")
    store_responses(script, node)


def store_responses(script: state.Script, node):
    for request in script.retries + script.reads:
        response = observe(node, request)
        assert response["status"] == request["response"]["status"], (request, response)
        request["response"] = response


def record_plain(directory: Path, folder: Path, at: int) -> dict:
    """Stores a node without a key."""
    with Past(directory, at) as world:
        [founder] = world.launch("founder", *SMALL_LOG)
        script = state.Script(founder)
        state.agents(script)
        state.shared_state(script)
        state.entries(script, "archived", [None])
        evict(founder)
        script.node = node = world.machine("plain", *SMALL_LOG).start()
        settle(world.nodes)
        world.elapse(5 * MINUTE, 1)
        eventually(lambda: len(stored(node, "filler")), 50, "the archive is copied")
        fill_in(script, node)
        remove(world, founder)
        backlog = overflow(world)
        state.entries(script, "logged", [None])
        script.post("/api/tasks", {"id": "erased", "description": "erase me", "created_by": "ada"})
        script.send("DELETE", "/api/tasks/erased")
        script.send("DELETE", "/api/tasks?id=erased")
        world.elapse(5 * MINUTE, 1)
        fill_in(script, node)
        node.kill()
        shutil.copytree(node.data, folder / "plain")
        return {"plain_backlog": backlog, "plain_reads": script.reads, "plain_time": world.now()}


def record_rekeyed(directory: Path, folder: Path, at: int) -> dict:
    """Stores a node that has written under each of its keys. It is not in the cluster, where dropping a key deletes `keys.replaced`."""
    with Past(directory, at) as world:
        script, keys = state.Script(node := world.machine("rekeyed")), {}

        def write(label: str):
            world.log_in()
            state.encrypted(script, label)
            keys[label] = {"key": world.operate("key", "show"), "authority": authority(node)}

        world.start_with_key(world.hypha("key", "new"))
        write("revoked")
        world.operate("key", "rotate", "--revoke")
        write("rotated")
        world.operate("key", "rotate")
        write("replaced")
        world.start_with_key(world.hypha("key", "new"), "--replace-keys")
        write("current")
        script.read("/api/bus/history?agent_id=bob")
        store_responses(script, node)
        node.kill()
        shutil.copytree(node.data, folder / "rekeyed")
        return {"rekeyed_keys": keys, "rekeyed_reads": script.reads, "rekeyed_time": world.now()}


def add_second_node(world: Past, key: Path):
    """It merges a snapshot, returns to an old disk image, and is replaced by a clone. Each of these has a kind of record."""
    a, original, image = world[0], world.machine("original", "--key-file", str(key)), world.directory / "image"
    settle([a, original.start()])
    original.kill()
    shutil.copytree(original.data, image)
    for _ in range(2):
        settle([a, original.start()])
        original.kill()
    original.wipe()
    copy_like_a_disk_image(image, original.data)
    settle([a, original.start()])
    original.kill()
    b = world.machine("b")
    copy_like_a_disk_image(original.data, b.data)
    settle([a, original.start()])
    settle([a, original, b.start()])
    remove(world, original)


def remove(world: Past, node):
    node.kill()
    world.nodes.remove(node)
    settle(world.nodes)
    call(world[0], "DELETE", f"/api/cluster/members/{node.name}" + ("?force=true" if len(world) == 1 else ""))


def overflow(world: Past) -> list[str]:
    """Grows a backlog beyond the memory of a node without a disk, and then into the archive. Returns the ids of its events."""
    small = world.machine("small", *SMALL_LOG, durable=False).start()
    settle(world.nodes)
    create_group(world[0], "builders", "jobs")
    jobs = []

    def is_refused():
        reply = world[0].post(f"/api/events?ack=mem:{len(world)}", bus("jobs", data="x" * 50_000))
        jobs.extend([reply.json()["id"]] if reply.ok else [])
        return reply.status_code == 507

    poll(is_refused, 60, "the backlog is full", every=0.05)
    remove(world, small)
    poll(lambda: not is_refused() and world[0].get("/api/groups/builders").json()["archived_bytes"], 60, "the backlog is on disk")
    return jobs


@contextlib.contextmanager
def open_model_call(world: Past, script: state.Script):
    provider = Provider()
    gateway = Gateway(world.directory, [world[0]], {"providers": {"p": {"url": provider.url}}, "models": {"m": "p/big"}}, HYPHA_TOKEN=world.token)
    chat = {"model": "m", "messages": HELLO, "max_tokens": 9}

    def hang():
        with contextlib.suppress(requests.RequestException):
            world[0].post("/v1/chat/completions", chat, headers=state.BOB, timeout=60)

    try:
        script.post("/v1/chat/completions", chat, state.ADA)
        provider.default = "hang"
        threading.Thread(target=hang, daemon=True).start()
        poll(lambda: len(provider.seen) == 2, 30, "the second call is open")
        yield
    finally:
        gateway.stop()
        provider.stop()


def store(world: Past, folder: Path) -> dict:
    """Kills the nodes, and stores their directories and a backup. Returns the fields of the manifest that describe them."""
    fields = {"cluster_version": world[0].get("/health").json()["cluster_version"], "replicas": [replica(node) for node in world]}
    for node in world:
        node.kill()
    for node in world:
        shutil.copytree(node.data, folder / node.name)
    world.hypha("data", "backup", world[0].data, folder / "backup")
    shutil.copy(world[0].data / "keys", folder / "keys")
    return fields | {"time": world.now()}


def record(directory: Path) -> Fixture:
    """Records the fixtures of the current binary and SDK, below an empty directory."""
    folder, key = directory / "fixture", directory / "key"
    folder.mkdir()
    shutil.copy(PROGRAMS / "recorded_workflows.py", folder / "workflows.py")
    with Past(directory / "recording", BEGINNING) as world:
        a = world.machine("a", "--key-file", str(key), *SMALL_LOG)
        key.write_text(world.hypha("key", "new"))
        world.token = world.hypha("key", "show", "--token", "--key-file", key)
        a.session.headers.update(bearer(world.token))
        settle([a.start()])
        script = state.Script(a)
        age(world, script)
        for write in state.SERVICES:
            write(script)
        plain = record_plain(directory / "plain", folder, world.now() - HOUR)
        state.entries(script, "first-key")
        backlog = publish(a, "jobs", 3, size=1)
        world.replace_key()
        key.write_text(world.operate("key", "show"))
        # Finished work moves into blobs.
        world.elapse(5 * MINUTE)
        evict(a)
        add_second_node(world, key)
        began = json.loads(world.run(sys.executable, folder / "workflows.py", "begin", HYPHA_TOKEN=world.token))
        clock = a.post("/api/events", bus("orders")).headers["Hypha-Clock"]
        script.read("/api/context/plans/lease", headers={"Hypha-Clock": clock})
        with open_stream(a, {"topic": "news"}) as stream:
            news = publish(a, "news", 3, size=1)
            cursor = stream.next()["cursor"]
        state.entries(script, "second-key")
        backlog += publish(a, "jobs", 3, size=1)
        world.elapse(5 * MINUTE, 1)
        script.read(f"/api/signals?at={(world.now() + HOUR) * 1_000}", "/api/quarantine")
        script.read(*(f"/api/executions/{one['id']}" for one in script.send("GET", "/api/executions") if one["id"] != "poison"))
        task = quote(script.send("GET", "/api/executions/operations")["steps"][0]["task_id"], safe="")
        script.read(f"/api/tasks/{task}/journal", f"/api/tasks/{task}/steps")
        with open_model_call(world, script):
            world.elapse(1)
            settle(world.nodes)
            fill_in(script, a)
            settle(world.nodes)
            (folder / "openapi.json").write_bytes(a.get("/openapi.json").content)
            manifest = {"release": a.get("/health").json()["version"], "token": world.token, "authority": authority(a),
                        "backlog": backlog, "cursor": cursor, "after_cursor": news[1:], "reads": script.reads, "retries": script.retries}
            manifest |= plain | store(world, folder)
        (folder / "export.ndjson").write_text(world.hypha("data", "export", a.data) + "\n")
    manifest |= record_rekeyed(directory / "rekeyed", folder, BEGINNING)
    (folder / "manifest.json").write_text(json.dumps(manifest))
    fixture = Fixture(folder)
    assert not (missing := kinds.missing(fixture)), f"the fixtures lack {missing}; write them in support/compatibility/state.py"
    with fixture.world(directory / "finishing") as world:
        fixture.start(world)
        fixture.upgrade(world)
        fixture.manifest["workflows"] = finished = fixture.finish_workflows(world)
    steps = began["steps"] + finished["steps"]
    assert len(steps) == len(set(steps)), f"a step has run twice: {steps}"
    return fixture


def carry_forward(fixture: Fixture, directory: Path):
    """Upgrades an earlier release's cluster. Its old files and entries then stay tested after its version has left the range."""
    with fixture.world(directory) as world:
        fixture.start(world)
        fixture.upgrade(world)
        for name in "a", "b", "backup":
            shutil.rmtree(fixture.folder / name)
        fixture.manifest |= store(world, fixture.folder)
    for name, start in ("plain", fixture.start_plain), ("rekeyed", fixture.start_rekeyed):
        with Past(directory / name, fixture.manifest[f"{name}_time"]) as world:
            node = start(world)
            (world.operate if world.token else world.hypha)("upgrade", "finish")
            node.kill()
            shutil.rmtree(fixture.folder / name)
            shutil.copytree(node.data, fixture.folder / name)
            fixture.manifest[f"{name}_time"] = world.now()
