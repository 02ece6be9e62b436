"""No write is lost, resurrected or reordered, however long a node was away. `world.py` lets the days pass."""

import contextlib
import threading
import time
import uuid

import pytest
import requests

from support import netns
from support.callers import paused
from support.cluster import poll
from support.durable import copy_like_a_disk_image, replica
from support.events import bus
from support.readers import EventStream
from support.retention import SHORT_LOG, announcements, make_noise
from support.world import DAY, HOUR, World, call, exists, respond, settle

both_repairs = pytest.mark.parametrize("options", [(), SHORT_LOG], ids=["entries", "snapshot"])


def propose(*nodes):
    """Creates a signal at each node, so that it has something to compact."""
    for node in nodes:
        call(node, "POST", "/api/events",
             {"type": "proposal", "scope": "ui.x", "trace_id": "t", "agent_id": "ada", "payload": {"pattern": "p"}})


def listed(node, topic: str) -> set[str]:
    return {event["id"] for event in call(node, "GET", f"/api/events/topic/{topic}?limit=10000")}


def consume(node) -> EventStream:
    stream = EventStream(node, {"topic": "pay", "ack": "auto"}, group="payers")
    stream.next("subscribed")
    return stream


def finish_jobs(node, count: int):
    """Publishes jobs for the queue group, and consumes them at the same node."""
    with consume(node) as stream:
        jobs = [call(node, "POST", "/api/events", bus("pay"))["id"] for _ in range(count)]
        assert [stream.event()["id"] for _ in jobs] == jobs
        poll(lambda: call(node, "GET", "/api/groups/payers")["in_flight"] == 0, 10, "the jobs are acknowledged")


def assert_no_job_is_repeated(node):
    """A new consumer must get only new jobs. The pause lets the coordinators at other nodes learn of it."""
    with consume(node) as stream:
        for pause_s in 1, 0:
            fresh = call(node, "POST", "/api/events", bus("pay"))
            assert stream.event()["id"] == fresh["id"], "a finished job was delivered again"
            time.sleep(pause_s)


def wait_for_exchange(node, peers: int):
    """Waits until a node has found all its peers again, which is when they begin to exchange entries or states."""
    poll(lambda: node.reachable() == peers, 30, f"{node.name} is back", every=0.002)


@both_repairs
def test_servers_keep_their_state_when_a_returning_laptop_disappears_again(world, options):
    *servers, laptop = nodes = world.launch("a b c laptop", *options)
    for _ in range(5):
        call(servers[0], "POST", "/api/events", [bus("telemetry", data="x" * 5_000)] * 100)
    for number in range(100):
        call(servers[0], "PUT", f"/api/context/global/k{number}?ack=4", {"value": number})
    settle(nodes)
    world.cut(servers, [laptop])
    propose(laptop)
    make_noise(laptop)
    world.outlast_limits()
    identities = [replica(node) for node in servers]

    world.heal()
    wait_for_exchange(laptop, 4)
    if options:
        poll(lambda: any("merging state" in node.output() for node in servers), 30, "a snapshot arrives", every=0.002)
    laptop.kill()
    settle(servers)
    for node in servers:
        assert len(call(node, "GET", "/api/context/global?limit=1000")) == 100
        assert options or len(listed(node, "telemetry")) == 500
    assert [replica(node) for node in servers] == identities


def test_a_node_that_was_off_for_ten_days_resurrects_nothing(world):
    a, b, laptop = nodes = world.launch("a b laptop", *SHORT_LOG)
    call(laptop, "PUT", "/api/agents/bob", {})
    call(laptop, "PUT", "/api/context/global/secret", {"value": "erase me"})
    call(laptop, "POST", "/api/tasks", {"id": "refund", "created_by": "ada", "description": "refund order 7"})
    token = call(laptop, "POST", "/api/access/tokens", {"subject": "mallory", "roles": ["operator"]})
    finish_jobs(laptop, 10)
    settle(nodes)
    laptop.end()
    settle([a, b])

    call(b, "DELETE", "/api/context/global/secret")
    call(b, "DELETE", f"/api/access/tokens/{token['id']}")
    claim = call(b, "POST", "/api/tasks/refund/claim", {"agent_id": "bob"})
    call(b, "POST", "/api/tasks/refund/complete", {"agent_id": "bob", "token": claim["token"], "result": "paid"})
    for span in (73 * HOUR, HOUR, 4 * DAY, HOUR, 25 * HOUR, DAY, DAY):
        make_noise(a, 300)
        # Issuing a token removes the records of old revoked ones.
        call(a, "POST", "/api/access/tokens", {"subject": "colleague"})
        world.elapse(span)

    laptop.start()
    settle(nodes)
    for node in nodes:
        assert not exists(node, "/api/context/global/secret"), node.name
        task = respond(node, "GET", "/api/tasks/refund")
        assert task.status_code == 404 or task.json()["status"] == "completed", f"{node.name}: {task.text}"
        revoked = respond(node, "GET", "/api/access/tokens", headers={"Authorization": f"Bearer {token['token']}"})
        assert revoked.status_code == 401, node.name
    assert_no_job_is_repeated(laptop)
    assert "merging state" in laptop.output()


@both_repairs
def test_work_that_was_finished_during_an_absence_is_not_delivered_again(world, options):
    a, b, laptop = nodes = world.launch("a b laptop", *options)
    finish_jobs(a, 1)
    call(a, "POST", "/api/bus/mailbox/bob/take")
    propose(a)
    settle(nodes)
    world.cut([a, b], [laptop])
    propose(a)
    make_noise(laptop)
    finish_jobs(laptop, 10)
    for number in range(10):
        call(laptop, "POST", "/api/bus/messages",
             {"sender": "ada", "receiver": "bob", "message_type": "request", "content": number})
    assert len(call(laptop, "POST", "/api/bus/mailbox/bob/take?max=100")) == 10
    world.outlast_limits()

    world.heal()
    settle(nodes)
    assert_no_job_is_repeated(a)
    assert call(a, "POST", "/api/bus/mailbox/bob/take?max=100") == []


@contextlib.contextmanager
def switched_off(node):
    node.end()
    yield
    node.start()


@pytest.mark.soak
@pytest.mark.parametrize("absence", ["stall", "restart"])
def test_a_coordinator_that_was_briefly_away_repeats_no_finished_work(world, absence):
    a, b, c = nodes = world.launch("a b c")
    for agent in "ada", "bob", "cy":
        call(a, "PUT", f"/api/agents/{agent}", {})
    finish_jobs(a, 1)
    settle(nodes)
    for round_number, (away, other) in enumerate([(a, b), (b, c), (c, a)]):
        task, take = f"/api/tasks/t{round_number}", f"/api/bus/mailbox/reader{round_number}/take"
        call(away, "POST", take)
        call(away, "POST", "/api/bus/messages",
             {"sender": "ada", "receiver": f"reader{round_number}", "message_type": "request", "content": 1})
        call(away, "POST", "/api/tasks", {"id": f"t{round_number}", "created_by": "ada", "description": "x"})
        call(away, "POST", "/api/events", [bus("pay") for _ in range(10)])
        settle(nodes)
        with paused(away) if absence == "stall" else switched_off(away):
            settle([node for node in nodes if node is not away])
            with consume(other) as stream:
                assert len({stream.event()["id"] for _ in range(10)}) == 10
                poll(lambda: call(other, "GET", "/api/groups/payers")["in_flight"] == 0, 10, "the jobs are acknowledged")
            token = call(other, "POST", f"{task}/claim", {"agent_id": "bob"})["token"]
            call(other, "POST", f"{task}/complete?ack=2", {"agent_id": "bob", "token": token, "result": 1})
            assert len(call(other, "POST", take)) == 1
            # The group's progress is written once a second.
            time.sleep(1.5)
        assert call(away, "POST", take) == []
        assert respond(away, "POST", f"{task}/claim", {"agent_id": "cy"}).status_code == 409
        assert_no_job_is_repeated(away)
        settle(nodes)


@both_repairs
def test_documents_that_were_deleted_and_created_again_during_an_absence_stay(world, options):
    a, b, laptop = nodes = world.launch("a b laptop", *options)
    vertex = str(uuid.uuid4())
    creations = {
        "/api/agents/ada": ("PUT", "/api/agents/ada", {"status": "active"}),
        "/api/workflows/report": ("POST", "/api/workflows", {"name": "report", "steps": [{"id": "s", "agent_id": "ada"}]}),
        f"/api/graph/nodes/{vertex}": ("POST", "/api/graph/nodes", {"id": vertex, "type": "service", "data": {}}),
    }
    for creation in creations.values():
        call(a, *creation)
    propose(a)
    settle(nodes)
    world.cut([a, b], [laptop])
    propose(a)
    world.outlast_limits()
    for path, creation in creations.items():
        call(laptop, "DELETE", path)
        call(laptop, *creation)
    make_noise(laptop)

    world.heal()
    settle(nodes)
    assert [(node.name, path) for node in nodes for path in creations if not exists(node, path)] == []


@both_repairs
def test_chats_keep_their_order_and_dates_after_a_long_partition(world, options):
    nodes = world.launch("a b c d", *options)
    sides = {"left": nodes[:2], "right": nodes[2:]}
    for agent in "ada", "bob":
        call(nodes[0], "PUT", f"/api/agents/{agent}", {})
    for chat in sides:
        call(nodes[0], "POST", "/api/chats", {"id": chat, "chat_type": "group", "created_by": "ada", "participants": ["bob"]})
    propose(nodes[0])
    settle(nodes)
    world.cut(*sides.values())
    propose(nodes[0], nodes[2])
    make_noise(nodes[0])

    def history(node, chat: str) -> list[tuple[str, str]]:
        messages = call(node, "GET", f"/api/chats/{chat}/messages?limit=100", agent="ada")
        return [(message["content"], message["timestamp"]) for message in messages]

    for number in range(6):
        for chat, side in sides.items():
            speaker, listener = side[number % 2], side[1 - number % 2]
            call(speaker, "POST", f"/api/chats/{chat}/messages", {"content": f"m{number}"}, ("ada", "bob")[number % 2])
            poll(lambda: len(history(listener, chat)) == number + 1, 10, f"{listener.name} has the message")
    before = {chat: history(side[0], chat) for chat, side in sides.items()}
    world.outlast_limits()

    world.heal()
    settle(nodes)
    for node in nodes:
        assert {chat: history(node, chat) for chat in sides} == before, node.name


@both_repairs
def test_a_deletion_overrules_an_earlier_write_of_a_node_that_was_long_away(world, options):
    a, b, laptop = nodes = world.launch("a b laptop", *options)
    for key in "deleted", "disputed":
        call(a, "PUT", f"/api/context/global/{key}", {"value": "old"})
    settle(nodes)
    world.cut([a, b], [laptop])
    call(laptop, "PUT", "/api/context/global/disputed", {"value": "laptop"})
    call(laptop, "PUT", "/api/context/global/new", {"value": "laptop"})
    world.elapse(HOUR)
    for key in "deleted", "disputed":
        call(a, "DELETE", f"/api/context/global/{key}")
    make_noise(a)
    world.outlast_limits()
    world.elapse(2 * DAY)

    world.heal()
    settle(nodes)
    for node in nodes:
        poll(lambda: {item["key"] for item in call(node, "GET", "/api/context/global")} == {"new"}, 20,
             f"{node.name} has only the new key")


@pytest.mark.soak
def test_tombstones_for_an_absent_node_stay_within_their_memory_limit(world):
    a, laptop = nodes = world.launch("a laptop", "--documents-bytes", "4194304")
    world.cut([a], [laptop])
    for number in range(2_500):
        call(a, "PUT", f"/api/context/n{number % 10}/k{number}", {"value": 1})
        call(a, "DELETE", f"/api/context/n{number % 10}/k{number}")
    world.outlast_limits()
    world.elapse(2 * DAY)
    poll(lambda: a.metric("hypha_compacted_early_total") > 0, 20, "the oldest tombstones are dropped and counted")
    assert a.metric("hypha_tombstones") <= 2_048
    world.heal()
    settle(nodes)
    assert call(laptop, "GET", "/api/context/n0") == []


@pytest.mark.parametrize("absence", ["off", "cut"])
def test_the_timers_of_a_node_that_was_away_destroy_no_later_write(world, absence):
    a, laptop = nodes = world.launch("a laptop")
    spaces = [f"space{number}" for number in range(8)]
    for space in spaces:
        call(laptop, "PUT", f"/api/context/{space}/plan", {"value": "draft", "ttl_ms": DAY * 1_000})
    settle(nodes)
    laptop.end() if absence == "off" else world.cut([a], [laptop])
    for space in spaces:
        call(a, "PUT", f"/api/context/{space}/plan", {"value": "final"})
    world.elapse(2 * DAY, HOUR)

    laptop.start() if absence == "off" else world.heal()
    settle(nodes)
    for node in nodes:
        assert [call(node, "GET", f"/api/context/{space}/plan")["value"] for space in spaces] == ["final"] * len(spaces)


def test_a_node_that_starts_reads_its_peers_before_it_acts(world):
    a, laptop = nodes = world.launch("a laptop")
    for agent in "ada", "bob":
        call(a, "PUT", f"/api/agents/{agent}", {})
    call(laptop, "POST", "/api/workflows", {"name": "w", "steps": [{"id": "one", "agent_id": "bob"}]})
    call(laptop, "PUT", "/api/schedules/daily", {"workflow": "w", "every_ms": DAY * 1_000})
    deadline = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + DAY))
    call(laptop, "POST", "/api/tasks", {"id": "t", "created_by": "ada", "description": "d", "deadline_at": deadline})
    token = call(a, "POST", "/api/access/tokens", {"subject": "mallory", "roles": ["operator"]})
    settle(nodes)
    laptop.end()
    settle([a])
    call(a, "DELETE", "/api/schedules/daily")
    call(a, "DELETE", f"/api/access/tokens/{token['id']}")
    claim = call(a, "POST", "/api/tasks/t/claim", {"agent_id": "bob"})
    call(a, "POST", "/api/tasks/t/complete", {"agent_id": "bob", "token": claim["token"], "result": 1})
    world.elapse(2 * DAY, HOUR)

    def use_revoked_token() -> int | None:
        try:
            status = laptop.get("/api/access/tokens", headers={"Authorization": f"Bearer {token['token']}"}).status_code
        except requests.ConnectionError:
            return None
        return None if status == 503 else status

    laptop.start()
    assert poll(use_revoked_token, 20, "the laptop responds", every=0.001) == 401
    settle(nodes)
    assert call(a, "GET", "/api/executions") == [], "a deleted schedule has run"
    assert "TaskExpired" not in [event["type"] for event in call(a, "GET", "/api/events/topic/hypha.tasks")]


@both_repairs
def test_the_heal_report_names_the_conflicts(world, options):
    a, b = nodes = world.launch("a b", *options)
    call(a, "PUT", "/api/context/global/colour", {"value": "white"})
    settle(nodes)
    world.cut([a], [b])
    for node, colour in (a, "red"), (b, "blue"):
        call(node, "PUT", "/api/context/global/colour", {"value": colour})
        make_noise(node)
    if options:
        # A durable node evicts entries only after it has archived them. Until then it can still send them.
        poll(lambda: all(node.metric("hypha_log_dropped_total") >= 100 for node in nodes), 30, "the logs have overflowed")

    world.heal()
    settle(nodes)
    report = poll(lambda: announcements(a, "cluster.healed"), 20, "the heal is reported")[0]
    [conflict] = report["conflicts"]
    assert "blue" in conflict["kept"] and "red" in conflict["lost"] and report["complete"], report
    assert all(("merging state" in node.output()) == bool(options) for node in nodes)


@pytest.mark.soak
def test_acknowledged_writes_survive_power_cuts_also_while_a_node_catches_up(world):
    nodes = world.launch("a b c")
    propose(nodes[0])
    events, keys = set(), set()

    def write(node):
        with requests.Session() as session:
            session.trust_env = False
            try:
                while len(keys) < 900:
                    name = str(uuid.uuid4())
                    if session.post(f"{node.url}/api/events", json=bus("jobs", id=name), timeout=20).ok:
                        events.add(name)
                    if session.put(f"{node.url}/api/context/global/{name}", json={"value": 1}, timeout=20).ok:
                        keys.add(name)
                    time.sleep(0.01)
            except requests.RequestException:
                pass

    for is_away in False, False, True:
        if is_away:
            world.cut(nodes[:2], nodes[2:])
            propose(nodes[0])
            world.outlast_limits()
        wanted = len(keys) + 50
        writers = [threading.Thread(target=write, args=(node,)) for node in nodes]
        for writer in writers:
            writer.start()
        poll(lambda: len(keys) >= wanted, 30, "the nodes accept writes")
        world.heal()
        wait_for_exchange(nodes[2], 3)
        for node in nodes:
            node.child.kill()
        for node, writer in zip(nodes, writers):
            node.child.wait(10)
            writer.join()
        for node in reversed(nodes):
            node.start()
        settle(nodes)

    for node in nodes:
        assert events <= listed(node, "jobs"), node.name
        assert keys <= {item["key"] for item in call(node, "GET", "/api/context/global?limit=1000")}, node.name


@pytest.fixture
def four_hosts(tmp_path):
    """Four nodes with the default profile, each in a network namespace."""
    netns.require()
    with netns.Hosts(4) as hosts, hosts.inside_hub():
        cluster = World(tmp_path, profile="lan", hosts=hosts)
        try:
            yield hosts, cluster
        finally:
            cluster.stop()


@pytest.mark.soak
def test_two_halves_of_a_real_network_merge_after_ten_days(four_hosts):
    hosts, world = four_hosts
    nodes = world.launch("a b c d", "--log-age", "24h")
    sides = {"left": nodes[:2], "right": nodes[2:]}
    for name, (node, _) in sides.items():
        for agent in name, f"{name}-shop":
            call(node, "PUT", f"/api/agents/{agent}", {})
        call(node, "POST", f"/api/accounts/{name}/grants", {"amount": 100})
        call(node, "PUT", f"/api/context/global/{name}-old", {"value": 0})
        call(node, "POST", "/api/tasks", {"id": f"{name}-task", "created_by": name, "description": "sum"})
    finish_jobs(nodes[0], 1)
    settle(nodes)
    hosts.split(2, 3)
    # Ends the suspicion of the other side early.
    poll(lambda: world.elapse(60) or [node.reachable() for node in nodes] == [2] * 4, 60, "each side is alone")

    published = {}
    for name, (first, second) in sides.items():
        call(first, "DELETE", f"/api/context/global/{name}-old")
        call(second, "PUT", f"/api/context/global/{name}-new", {"value": 1})
        claim = call(first, "POST", f"/api/tasks/{name}-task/claim", {"agent_id": name})
        call(first, "POST", f"/api/tasks/{name}-task/complete", {"agent_id": name, "token": claim["token"], "result": name})
        call(first, "POST", f"/api/accounts/{name}/transfers", {"to": f"{name}-shop", "amount": 30})
    world.elapse(73 * HOUR, HOUR, 3 * DAY, HOUR, 4 * DAY)
    for name, side in sides.items():
        finish_jobs(side[0], 5)
        published[name] = [call(side[number % 2], "POST", "/api/events?ack=2", bus(name)) for number in range(6)]

    hosts.unite()
    settle(nodes, 90)
    for node in nodes:
        assert {item["key"] for item in call(node, "GET", "/api/context/global")} == {"left-new", "right-new"}, node.name
        balances = {account["agent_id"]: account["balance"] for account in call(node, "GET", "/api/accounts")}
        assert balances == {"left": 70, "left-shop": 30, "right": 70, "right-shop": 30}, node.name
        for name in sides:
            task = respond(node, "GET", f"/api/tasks/{name}-task")
            assert task.status_code == 404 or task.json()["status"] == "completed", f"{node.name}: {task.text}"
            assert call(node, "GET", f"/api/events/topic/{name}")[::-1] == published[name], node.name
    assert_no_job_is_repeated(nodes[3])
    assert all(any("merging state" in node.output() for node in side) for side in sides.values())


def test_a_cloned_machine_neither_creates_credits_nor_undoes_a_payment(world):
    a, b = world.launch("a b")
    for agent in "ada", "bob", "eve":
        call(a, "PUT", f"/api/agents/{agent}", {})
    call(a, "POST", "/api/accounts/ada/grants", {"amount": 100})
    settle([a, b])
    original = replica(a)
    clone = world.machine("clone")
    copy_like_a_disk_image(a.data, clone.data)
    world.cut([a, b], [clone])
    clone.start()
    call(a, "POST", "/api/accounts/ada/transfers?ack=2", {"to": "bob", "amount": 100})
    call(a, "POST", "/api/events?ack=2", bus("jobs", data="original"))
    call(clone, "POST", "/api/events", bus("jobs", data="clone"))
    # A disk image looks like a restart, so this transfer may overdraw the account.
    clone.post("/api/accounts/ada/transfers", {"to": "eve", "amount": 30})

    world.heal()
    settle(world.nodes)
    assert replica(a) == original != replica(clone)
    for node in world:
        balances = {account["agent_id"]: account["balance"] for account in call(node, "GET", "/api/accounts")}
        assert sum(balances.values()) == 100 and balances["bob"] == 100, f"{node.name}: {balances}"
        assert sorted(event["data"] for event in call(node, "GET", "/api/events/topic/jobs")) == ["clone", "original"]


def test_the_later_owner_of_a_chat_wins_and_the_other_becomes_an_admin(world):
    a, b = nodes = world.launch("a b")
    for agent in "ada", "bob", "cy":
        call(a, "PUT", f"/api/agents/{agent}", {})
    for chat in "ab", "ba":
        call(a, "POST", "/api/chats?ack=2", {"id": chat, "chat_type": "group", "created_by": "ada", "participants": ["ada", "bob", "cy"]})
    world.cut([a], [b])
    for owner, chats in ("cy", ["ab", "ba"]), ("bob", ["ba", "ab"]):
        for node, chat in zip(nodes, chats, strict=True):
            call(node, "PUT", f"/api/chats/{chat}/members/{owner}", {"role": "owner"}, "ada")
        world.jump(1)
    world.heal()
    settle(nodes)
    rights = [call(node, "GET", f"/api/chats/{chat}")["access_rights"] for node in nodes for chat in ("ab", "ba")]
    assert rights == [{"ada": "admin", "cy": "admin", "bob": "owner"}] * 4
