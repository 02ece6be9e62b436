"""Items that have ended stop counting and leave memory, and no cleanup wins over a concurrent write.

benchmarks/check_growth.py checks the sum of these rules over 120 days.
"""

import time
from contextlib import closing

import pytest

from support.access import bearer
from support.cluster import poll
from support.stub_gateway import StubGateway
from support.world import DAY, HOUR, MINUTE, call, respond, settle


def namespaces(node) -> list[str]:
    return [one["namespace"] for one in call(node, "GET", "/api/context")]


def documents(node) -> float:
    return node.metric("hypha_documents")


def balances(node) -> dict[str, int]:
    return {one["agent_id"]: one["balance"] for one in call(node, "GET", "/api/accounts")}


def register(node, *agents: str):
    for agent in agents:
        call(node, "PUT", f"/api/agents/{agent}", {})


def test_containers_end_with_their_last_item(world):
    [node] = world.launch("a")
    before = documents(node)
    call(node, "PUT", "/api/context/brief/k", {"value": 1, "ttl_ms": 100})
    for path in "/api/context/run/k", "/v1/memory/working/plan/k":
        call(node, "PUT", path, {"value": 1})
        call(node, "DELETE", path)
    for included in ["french"], []:
        call(node, "PUT", "/api/capabilities/translation", {"includes": included})
    poll(lambda: documents(node) == before and not namespaces(node), 10, "all containers have ended")
    node.end()
    settle([node.start()])
    assert (documents(node), namespaces(node)) == (before, [])


def test_the_tombstones_of_expired_keys_are_not_charged_to_the_operator(world):
    [node] = world.launch("a")
    ada = bearer(call(node, "POST", "/api/access/tokens", {"subject": "ada"})["token"])
    assert respond(node, "PUT", "/api/context/run/k", {"value": 1, "ttl_ms": 100}, ada).ok
    poll(lambda: not namespaces(node), 10, "the key has expired")
    owners = call(node, "GET", "/api/usage")["owners"]
    assert {owner["name"] for owner in owners for kind in owner["kinds"] if kind["name"].startswith("context")} == {"ada"}


def test_an_ended_namespace_makes_room_for_another(world):
    [node] = world.launch("a", "--limit", "namespaces=16")
    assert [respond(node, "PUT", f"/api/context/run.{n}/k", {"value": 1}).status_code for n in range(17)] == [201] * 16 + [507]
    call(node, "DELETE", "/api/context/run.0/k")
    call(node, "PUT", "/api/context/run.16/k", {"value": 1})
    assert respond(node, "PUT", "/api/context/run.0/k", {"value": 1}).status_code == 507


def test_a_key_from_the_other_side_of_a_partition_survives_the_end_of_its_namespace(world):
    a, b, c = nodes = world.launch("a b c")
    call(a, "PUT", "/api/context/run/old?ack=3", {"value": 1})
    world.cut([a, b], [c])
    call(c, "PUT", "/api/context/run/new", {"value": 2})
    call(a, "DELETE", "/api/context/run/old")
    assert namespaces(a) == []
    b.kill()
    world.heal()
    b.start()
    settle(nodes)
    for node in nodes:
        assert namespaces(node) == ["run"]
        assert [one["key"] for one in call(node, "GET", "/api/context/run")] == ["new"]


def test_the_mailboxes_and_chats_of_retired_agents_are_forgotten(world):
    [node] = world.launch("a", "--limit", "mailboxes=16")
    register(node, "ada")
    for number in range(70):
        agent = f"agent-{number}"
        register(node, agent)
        call(node, "POST", f"/api/bus/mailbox/{agent}/take")
        call(node, "POST", "/api/chats", {"id": f"chat-{number}", "chat_type": "group", "created_by": "ada", "participants": [agent]})
        if number % 30 == 5:
            call(node, "POST", f"/api/chats/chat-{number}/messages", {"content": agent}, agent)
        else:
            call(node, "DELETE", f"/api/chats/chat-{number}")
            call(node, "DELETE", f"/api/agents/{agent}")
    assert node.metric("hypha_mailboxes") == 3
    assert node.metric("hypha_mailbox_agents") < 40
    # The index has renumbered the remaining chats.
    assert [chat["id"] for chat in call(node, "GET", "/api/chats", agent="ada")] == ["chat-65", "chat-35", "chat-5"]
    assert [one["content"] for one in call(node, "GET", "/api/chats/chat-35/messages", agent="ada")] == ["agent-35"]


def test_a_mailbox_that_is_closed_and_used_concurrently_does_not_offer_taken_messages(world):
    a, b = world.launch("a b", "--limit", "mailboxes=16")

    def send(content):
        call(b, "POST", "/api/bus/messages", {"sender": "ada", "receiver": "bob", "message_type": "query", "content": content})

    register(b, "bob")
    send("taken")
    poll(lambda: call(b, "POST", "/api/bus/mailbox/bob/take"), 10, "the first message")
    call(b, "DELETE", "/api/agents/bob")
    settle([a, b])
    world.cut([a], [b])
    # The last of these needs the place of the retired agent's mailbox.
    for number in range(16):
        call(a, "POST", f"/api/bus/mailbox/other-{number}/take")
    send("new")
    world.heal()
    settle([a, b])
    for node in a, b:
        assert [one["content"] for one in call(node, "GET", "/api/bus/peek?agent_id=bob")] == ["new"]


@pytest.mark.parametrize("later", [[], ["later"]], ids=["unused", "used"])
def test_an_agent_that_returns_keeps_its_mail_when_the_other_side_of_a_partition_needs_room(world, later):
    a, b = world.launch("a b", "--limit", "mailboxes=16")

    def send(node, content):
        call(node, "POST", "/api/bus/messages", {"sender": "ada", "receiver": "bob", "message_type": "query", "content": content})

    register(b, "bob")
    call(b, "POST", "/api/bus/mailbox/bob/take")
    call(b, "DELETE", "/api/agents/bob")
    settle([a, b])
    world.cut([a], [b])
    register(b, "bob")
    poll(lambda: b.metric("hypha_mailboxes") == 1, 20, "the mailbox is in use again")
    send(b, "new")
    for content in later:
        send(a, content)
    statuses = [respond(a, "POST", f"/api/bus/mailbox/other-{number}/take").status_code for number in range(16)]
    world.heal()
    settle([a, b])
    for node in a, b:
        assert {one["content"] for one in call(node, "GET", "/api/bus/peek?agent_id=bob")} == {"new", *later}
    assert statuses == [200] * 15 + [507 if later else 200]


def test_the_mail_of_a_retired_agent_waits_for_a_week(world):
    [node] = world.launch("a", "--limit", "mailboxes=16")

    def send(agent):
        call(node, "POST", "/api/bus/messages", {"sender": "ada", "receiver": agent, "message_type": "query", "content": 1})

    agents = ["back", "gone", "written"]
    for agent in [*agents, *(f"x{number}" for number in range(20))]:
        register(node, agent)
        call(node, "POST", f"/api/bus/mailbox/{agent}/take")
        if agent in agents:
            send(agent)
        call(node, "DELETE", f"/api/agents/{agent}")
    assert node.metric('hypha_limit_used{limit="mailboxes"}') == 0
    world.elapse(6 * DAY)
    register(node, "back")
    send("written")
    before = documents(node)
    world.elapse(2 * DAY, HOUR)
    poll(lambda: documents(node) == before - 14, 20, "all but two mailboxes are closed")
    assert [len(call(node, "POST", f"/api/bus/mailbox/{agent}/take?max=10")) for agent in agents] == [1, 0, 2]


def test_an_erased_conversation_leaves_the_cache(world):
    [node] = world.launch("a")
    for user in "ada", "bob", "ada", "bob":
        assert respond(node, "POST", "/v1/memory/episodic", {"agentId": "a", "role": "user", "content": "hi"}, {"X-Tenant-ID": "t", "X-User-ID": user}).ok
    call(node, "DELETE", "/v1/memory/admin/user/t/t/ada")
    assert node.metric("hypha_recall_episodes_open") == 1


def test_revoked_and_expired_tokens_stop_counting(world):
    [node] = world.launch("a", "--limit", "tokens=16")

    def create(**fields):
        return respond(node, "POST", "/api/access/tokens", {"subject": "job"} | fields)

    expiring = create(expires_at=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + HOUR))).json()
    revoked = create().json()
    assert [create().status_code for _ in range(15)] == [201] * 14 + [507]
    call(node, "DELETE", f"/api/access/tokens/{revoked['id']}")
    assert [create().status_code for _ in range(2)] == [201, 507]
    world.elapse(2 * HOUR)
    assert [create().status_code for _ in range(2)] == [201, 507]
    node.end()
    settle([node.start()])
    assert respond(node, "PATCH", f"/api/access/tokens/{expiring['id']}", {"expires_at": "2099-01-01T00:00:00Z"}).status_code == 507
    assert "revoked" in node.get("/api/access/me", headers=bearer(revoked["token"])).text


def test_a_reputation_and_an_empty_account_end_a_week_after_their_agent(world):
    [node] = world.launch("a")
    register(node, "gone", "rich", "back")
    for agent in "gone", "back":
        call(node, "POST", "/api/tasks", {"id": agent, "created_by": "rich", "description": "work"})
        token = call(node, "POST", f"/api/tasks/{agent}/claim", {"agent_id": agent})["token"]
        call(node, "POST", f"/api/tasks/{agent}/complete", {"agent_id": agent, "token": token, "result": 1})
        call(node, "POST", f"/api/accounts/{agent}/grants", {"amount": 5})
        call(node, "POST", f"/api/accounts/{agent}/transfers", {"to": "rich", "amount": 5})
    world.elapse(8 * DAY)
    for agent in "gone", "rich", "back":
        call(node, "DELETE", f"/api/agents/{agent}")
    world.elapse(6 * DAY)
    register(node, "back")
    world.elapse(2 * DAY, HOUR)
    poll(lambda: balances(node) == {"rich": 10, "back": 0}, 20, "only the empty account of the retired agent is deleted")
    register(node, "gone")
    assert [call(node, "GET", f"/api/agents/{agent}/reputation")["score"] for agent in ("gone", "back")] == [0, 1]


def test_old_costs_stay_in_the_totals_without_a_document_for_each_day(world):
    [node] = world.launch("a")
    for day in range(2):
        for number in range(100):
            call(node, "POST", "/api/costs", {"agent_id": f"agent-{day}-{number}", "model": "m", "prompt_tokens": 1})
        call(node, "POST", "/api/costs", {"agent_id": "ada", "model": "m", "prompt_tokens": 100})
        world.elapse(DAY)
    before = documents(node)
    world.elapse(36 * DAY, HOUR)
    poll(lambda: not call(node, "GET", "/api/costs/summary")["by_day"], 20, "the days are added up")
    summary = call(node, "GET", "/api/costs/summary")
    assert (summary["total_tokens"], summary["by_agent"]["ada"]["tokens"], set(summary["by_model"])) == (400, 200, {"m", "others"})
    assert documents(node) == before - 1


@pytest.mark.soak
def test_a_partition_delays_cleanups_and_leaves_nothing_behind(world):
    a, b, c = nodes = world.launch("a b c")
    register(a, "ada", "bank")
    call(a, "POST", "/api/accounts/ada/grants", {"amount": 5})
    call(a, "POST", "/api/accounts/ada/transfers", {"to": "bank", "amount": 5})
    call(a, "DELETE", "/api/agents/ada")
    vertex = "/api/graph/nodes/" + call(a, "POST", "/api/graph/nodes", {"type": "t", "data": {}})["id"]
    settle(nodes)
    world.cut([a, b], [c])
    call(a, "DELETE", vertex)
    call(c, "PATCH", vertex, {"data": {"late": "x" * 500_000}})
    register(c, "ada")
    call(c, "POST", "/api/accounts/ada/grants", {"amount": 3})
    for node in a, c:
        call(node, "POST", "/api/costs", {"model": "m", "prompt_tokens": 1})
    world.elapse(40 * DAY, HOUR)
    world.heal()
    settle(nodes)

    def is_clean():
        call(a, "PUT", "/api/context/run/k", {"value": 1, "ttl_ms": 100})
        world.elapse(DAY)
        return all(node.metric("hypha_documents_bytes") < 100_000 and not call(node, "GET", "/api/costs/summary")["by_day"] for node in nodes)
    poll(is_clean, 60, "the late write to the removed graph node, and the old day of costs, are deleted")
    for node in nodes:
        assert balances(node) == {"ada": 3, "bank": 5}
        assert call(node, "GET", "/api/costs/summary")["total_tokens"] == 2


def test_lasting_sums_stay_exact_and_do_not_grow_with_new_logs(world):
    [node] = world.launch("a")
    register(node, "ada", "bob")
    call(node, "PUT", "/api/budgets/cluster", {"tokens": 1_000})
    sizes = []
    for _ in range(12):
        call(node, "POST", "/api/accounts/ada/grants", {"amount": 3})
        call(node, "POST", "/api/tasks", {"created_by": "ada", "description": "add", "assigned_to": "bob", "reward": 2})
        [task] = call(node, "POST", "/api/tasks/claim", {"agent_id": "bob", "wait_ms": 30_000})
        call(node, "POST", f"/api/tasks/{task['id']}/complete", {"agent_id": "bob", "token": task["token"], "result": 1})
        with closing(StubGateway(node, lambda *_: {})):
            call(node, "POST", "/v1/chat/completions", {"model": "m", "messages": [], "max_tokens": 1}, "bob")
        # The node begins a new log after each jump.
        world.elapse(31 * DAY)
        sizes.append({kind["name"]: kind["memory_bytes"] for kind in call(node, "GET", "/api/usage")["kinds"]})
    node.end()
    settle([node.start()])
    assert balances(node) == {"ada": 12, "bob": 24}
    assert call(node, "GET", "/api/agents/bob/reputation")["score"] == call(node, "GET", "/api/budgets/cluster")["tokens_spent"] == 12
    # A reputation still grows here, until it has its 20 reasons.
    for kind in "account", "ledger":
        assert sizes[-1][kind] < 1.25 * sizes[6][kind], [size[kind] for size in sizes]


def test_a_log_that_ends_during_a_partition_causes_no_snapshot(world):
    a, b = nodes = world.launch("a b", "--log-bytes", "1MiB")
    event = {"topic": "t", "type": "t", "source": "ada", "data": "x" * 50_000}
    for _ in range(4):
        for node in nodes:
            call(node, "POST", "/api/events", [event] * 4)
        settle(nodes)
    assert all(node.metric("hypha_log_dropped_total") for node in nodes)
    before = [node.metric("hypha_snapshots_sent_total") for node in nodes]
    world.cut([a], [b])
    world.elapse(MINUTE)
    for node in nodes:
        call(node, "PUT", f"/api/context/{node.name}/k", {"value": 1})
    world.heal()
    settle(nodes)
    assert namespaces(a) == namespaces(b) == ["a", "b"]
    assert [node.metric("hypha_snapshots_sent_total") for node in nodes] == before
