"""Nobody gets into a chat by creating its id. See docs/reference/chats.md#one-id-two-chats."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from support.callers import Client, read_until, running
from support.clocks import pass_skew
from support.cluster import poll
from support.exports import export, load
from support.history import MIB, PATIENCE_S, SMALL_LOG, flood
from support.world import call, respond, settle

PRIVATE = {"chat_type": "private", "participants": ["ada", "bob"]}


def create(client: Client, chat: str, text: str, **fields):
    client.ok("POST", "/api/chats", {"id": chat} | fields)
    client.ok("POST", f"/api/chats/{chat}/messages", {"content": text})


def test_one_creation_succeeds_in_a_healthy_cluster(secured):
    cluster = secured(3)
    agents = [cluster.agent(name).at(node) for name, node in zip(("ada", "bob", "eve"), cluster, strict=True)]
    settle(list(cluster))
    with ThreadPoolExecutor(3) as pool:
        for number in range(20):
            body = {"id": f"board-{number}", "join": "invite"}
            replies = pool.map(lambda agent, body=body: agent.request("POST", "/api/chats", body), agents)
            assert sorted(reply.status_code for reply in replies) == [201, 409, 409]

    ada, _, eve = agents
    id = ada.ok("POST", "/api/chats", PRIVATE)["id"]
    ada.ok("DELETE", f"/api/chats/{id}")
    settle(list(cluster))
    for body in {"id": id}, PRIVATE, {"id": id, "chat_type": "private", "participants": ["bob"]}:
        assert eve.request("POST", "/api/chats", body).status_code == 400
    assert eve.ok("POST", "/api/chats", {}, {"Idempotency-Key": "k"}) == eve.ok("POST", "/api/chats", {}, {"Idempotency-Key": "k"})


def test_a_heal_admits_nobody_to_a_closed_chat(hosts, secured, tmp_path):
    places = {"hosts": hosts.client_addresses, "gossip_hosts": hosts.peer_addresses, "wrap": hosts.on}
    with running(tmp_path, 3, durable=True, **places) as cluster:
        ada, eve = cluster.agent("ada"), cluster.agent("eve").at(cluster[2])
        bob = cluster.agent("bob", "act agent bob", "read chat board", "write chat board", "read topic Messages")
        cluster.role("no-board", "act agent cy", "read chat >", "not read chat board")
        cy = cluster.agent("cy", role="no-board")
        settle(list(cluster))
        listener = eve.stream("/api/stream?topic=Messages&agent=eve")

        hosts.cut(2)
        create(eve, "board", "from eve")
        create(ada, "board", "for bob only", join="invite", participants=["bob", "cy"])
        create(ada, "lab", "ada's finding")
        pass_skew()
        create(eve, "lab", "eve's finding")
        hosts.join(2)
        settle(list(cluster))

        refusal = bob.request("POST", "/api/chats/board/messages", {"content": "for ada only"})
        assert (refusal.status_code, refusal.json()["code"]) == (409, "chat_renamed")
        new = refusal.json()["new_id"]
        # The grants name the original id.
        assert bob.ok("POST", f"/api/chats/{new}/messages?ack=mem:3", {"content": "for ada only"})["chat_id"] == new
        assert "read chat" in cy.get(f"/api/chats/{new}/messages").json()["message"]
        eve.ok("POST", "/api/chats/board/messages?ack=mem:3", {"content": "the last one"})
        assert " only" not in read_until(listener, "the last one")

        def reports() -> list:
            found = [event["data"] for event in cluster.operator.events("hypha.cluster")]
            return sorted((one["subject"], one["detail"]) for one in found if one.get("kind") == "double_creation")

        poll(lambda: reports() == [("chat/board", "renamed"), ("chat/lab", "merged")], 20, "both conflicts are reported")

        def check(node):
            assert [one["content"] for one in call(node, "GET", f"/api/chats/{new}/messages")] == ["for bob only", "for ada only"]
            assert [one["content"] for one in call(node, "GET", "/api/chats/board/messages")] == ["from eve", "the last one"]
            assert [one["content"] for one in call(node, "GET", "/api/chats/lab/messages")] == ["ada's finding", "eve's finding"]
            assert {chat["id"]: chat["access_rights"] for chat in call(node, "GET", "/api/chats")} == {
                "board": {"eve": "owner"}, new: {"ada": "owner", "bob": "member", "cy": "member"}, "lab": {"ada": "owner", "eve": "member"}}

        settle(list(cluster))
        cluster.restart()
        for node in cluster:
            check(node)
            eve.at(node).denied("GET", f"/api/chats/{new}/messages")
            assert [one["content"] for one in eve.at(node).ok("GET", "/api/chats/board/feed")["messages"]] == ["from eve", "the last one"]
        file = export(cluster, tmp_path / "file", "--only", "agent", "--only", "chat/board", "--only", "chat/lab")

    target = secured()
    imported = load(target, file)
    assert "chat" not in imported["report"]
    check(target[0])
    assert load(target, file)["imported"] == 0


def test_a_heal_undoes_no_restriction_of_an_open_chat(world):
    left, right = nodes = world.launch("left right")
    for agent in "ada", "bob", "eve", "mal":
        call(left, "PUT", f"/api/agents/{agent}?ack=2", {})
    call(left, "POST", "/api/chats?ack=2", {"id": "closed"}, "ada")
    world.cut([left], [right])

    processor = {"processor": {"topic": "review", "timeout_ms": 10}}
    for chat, settings in ("removed", {"participants": ["eve"]}), ("reviewed", processor), ("reviewed-later", {}):
        call(right, "POST", "/api/chats", {"id": chat}, "eve")
        call(left, "POST", "/api/chats", {"id": chat} | settings, "ada")
    call(left, "DELETE", "/api/chats/removed/members/eve", agent="ada")
    call(left, "PATCH", "/api/chats/reviewed-later", processor, "ada")

    call(right, "PUT", "/api/chats/closed/members/bob", {}, "bob")
    pass_skew()
    call(left, "POST", "/api/chats/closed/messages", {"content": "for members"}, "ada")
    call(left, "PATCH", "/api/chats/closed", {"join": "invite"}, "ada")
    call(left, "POST", "/api/chats/closed/messages", {"content": "for members"}, "ada")
    pass_skew()
    call(right, "PUT", "/api/chats/closed/members/eve", {}, "eve")
    call(right, "PUT", "/api/chats/closed/members/mal", {}, "eve")
    call(right, "POST", "/api/chats/closed/messages", {"content": "too late"}, "eve")
    world.heal()
    settle(nodes)

    def status(node, agent: str, method: str, path: str) -> int:
        return respond(node, method, f"/api/chats/closed/{path}", headers={"Hypha-Agent": agent}).status_code

    for node in nodes:
        rights = {chat["id"]: chat["access_rights"] for chat in call(node, "GET", "/api/chats")}
        assert rights.pop("closed") == {"ada": "owner", "bob": "member"}
        assert sorted(map(list, rights.values())) == [["ada"]] * 3 + [["eve"]] * 3
        for agent in "eve", "mal":
            assert status(node, agent, "GET", "messages") == status(node, agent, "POST", "speaker/request") == 403
        assert [one["content"] for one in call(node, "GET", "/api/chats/closed/messages", agent="bob")] == ["for members"] * 2
    call(left, "PUT", "/api/chats/closed/members/eve?ack=2", {}, "ada")
    assert [status(right, agent, "GET", "messages") for agent in ("eve", "mal")] == [200, 403]


@pytest.mark.soak
def test_the_archive_keeps_two_chats_with_one_id_apart(world):
    left, right = nodes = world.launch("left right", *SMALL_LOG)
    for agent in "ada", "bob", "eve", "mal":
        call(left, "PUT", f"/api/agents/{agent}?ack=2", {})
    world.cut([left], [right])
    for node, owner, member in (right, "eve", "mal"), (left, "ada", "bob"):
        call(node, "POST", "/api/chats", {"id": "board", "join": "invite", "participants": [member]}, owner)
        for _ in range(30):
            call(node, "POST", "/api/chats/board/messages", {"content": "x" * 8_000}, owner)
    world.heal()
    settle(nodes)
    flood(left)
    poll(lambda: 0 < left.metric("hypha_reserved_bytes") <= MIB // 4, PATIENCE_S, "only the archive has the oldest messages")

    new = respond(left, "GET", "/api/chats/board", headers={"Hypha-Agent": "bob"}).json()["new_id"]
    for chat, owner, member in ("board", "eve", "mal"), (new, "ada", "bob"):
        assert call(left, "GET", f"/api/agents/{member}/unread", agent=member)["unread"] == 30
        pages = left.pages(f"/api/chats/{chat}/messages?limit=7", headers={"Hypha-Agent": member})
        assert [(one["chat_id"], one["from"]) for page in pages for one in page] == [(chat, owner)] * 30
