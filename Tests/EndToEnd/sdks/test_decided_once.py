"""What must happen once is decided once, and a loser is told. See docs/reference/guarantees.md#availability."""

import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypha_cluster import Client, errors
from hypha_cluster.testing import eventually

from support.clocks import pass_skew
from support.keyed_cluster import KeyedCluster


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    with KeyedCluster(tmp_path_factory.mktemp("decisions")) as cluster:
        yield cluster


@pytest.fixture
def name() -> str:
    return f"it-{uuid.uuid4().hex[:8]}"


def test_a_reply_does_not_outlive_the_turn_in_which_it_was_written(healthy, name):
    owner = healthy.agent("ada").chat(name, create=True)
    bob, cy = healthy.agent("bob").chat(name), healthy.agent("cy").chat(name)
    owner.say(1)
    with bob.turn():
        latest = bob.read(last=1)[0].content
        owner.end_turn()
        with cy.turn():
            cy.say(cy.read(last=1)[0].content + 1)
        with pytest.raises(errors.Conflict) as refused:
            bob.say(latest + 1)
        assert refused.value.reason == "turn_ended"
        bob.take_turn()
        with pytest.raises(errors.Conflict, match="cy has spoken") as refused:
            bob.say(latest + 1)
        assert refused.value.reason == "chat_changed"
        bob.say(bob.read(last=1)[0].content + 1)
    assert [message.content for message in owner.read()] == [1, 2, 3]


def test_two_clients_of_one_agent_do_not_share_a_turn(healthy, name):
    first, second = healthy.agent("dee").chat(name, create=True), healthy.agent("dee").chat(name)
    token = first.take_turn().token
    with pytest.raises(TimeoutError):
        second.take_turn(timeout=0.3)
    with pytest.raises(errors.Conflict, match="another client of dee"):
        second.say("in between")
    second.pass_turn()
    assert first.say("mine").token == token
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(second.take_turn, timeout=30)
        eventually(lambda: first.speaker().queue == ["dee"], "the other client waits")
        first.pass_turn()
        assert waiting.result().token > token


def test_a_restarted_agent_does_not_wait_for_its_own_turn(healthy, name):
    with healthy.agent("fay") as crashed:
        chat = crashed.chat(name, create=True)
        chat.set_rules(slot=3600)
        token = chat.take_turn().token
    eventually(lambda: "fay" not in str(healthy.client.request("GET", "/api/presence")), "its connection has ended")
    assert healthy.agent("fay").chat(name).take_turn(timeout=8).token > token


def test_patches_at_three_nodes_keep_all_fields(healthy, name):
    clients, path = [healthy.agent(f"patcher-{at}", at, fails_over=False) for at in range(3)], f"/api/context/global/{name}"
    clients[0].set_context(name, {})
    eventually(lambda: all(client.get_context(name) for client in clients), "all have the key")

    def patch(at: int):
        for number in range(30):
            clients[at].request("PATCH", path, {"value": {f"{at}-{number}": True}})

    with ThreadPoolExecutor() as pool:
        list(pool.map(patch, range(3)))
    eventually(lambda: all(len(client.get_context(name).value) == 90 for client in clients), "all have all fields")
    assert not list(clients[0].lost_writes())


def test_only_the_majority_hands_out_a_message(tmp_path, caplog):
    with KeyedCluster(tmp_path) as cluster:
        token = cluster.token("bob")
        cluster.agent("ada", 2).send("bob", "refund A17")
        cluster.partition([cluster.nodes[2]])
        with Client(cluster.urls[2], token=token, retry_timeout=1) as lone:
            assert lone.receive() == [] and "needs a majority" in caplog.text
            with pytest.raises(ZeroDivisionError), Client(cluster.urls_from(2), token=token) as failing:
                assert [(message.content, message.attempt) for message in failing.receive()] == [("refund A17", 1)]
                raise ZeroDivisionError
            cluster.heal()
            assert [(message.content, message.attempt) for message in lone.receive(wait=30)] == [("refund A17", 2)]


def test_a_partition_decides_nothing_twice(tmp_path):
    with KeyedCluster(tmp_path) as cluster:
        ada, bob, cy, eve = (cluster.agent(name, at, fails_over=False) for name, at in {"ada": 0, "bob": 2, "cy": 1, "eve": 2}.items())
        for client in bob, cy, eve:
            client.register()
        eventually(lambda: len(list(ada.agents())) == 3, "all are registered")
        board = ada.chat("board", create=True, open=False, members=["cy"])
        board.add("bob", role="admin")
        stock = ada.set_context("stock", 1).etag
        at_bob = bob.chat("board", join=False)
        eventually(lambda: bob.get_context("stock"), "bob's node has it all")
        cluster.partition([cluster.nodes[2]])

        board.remove("bob")
        at_bob.add("eve", role="admin")
        at_bob.remove("cy")
        bob.set_context("release", "friday")
        pass_skew()
        ada.set_context("release", "monday")
        ada.set_context("stock", 0, if_match=stock)
        impatient = Client(cluster.urls[2], token=cluster.operator_token, retry_timeout=0)
        with impatient, pytest.raises(errors.NoMajority, match="needs a majority"):
            impatient.set_context("stock", 0, if_match=stock)
        cluster.heal()

        [lost] = eventually(lambda: [it for it in bob.lost_writes() if it.kind == "overwritten_field"], "bob is told")
        assert (lost.subject, lost.detail, lost.lost) == ("context/global", "key/release", '"friday"')
        assert [member.agent_id for member in board.members()] == ["ada", "cy"]
        for outsider in bob, eve:
            with pytest.raises(errors.Forbidden):
                outsider.chat("board", join=False).read()
        assert len([it for it in cluster.client.lost_writes() if it.writer == "bob"]) == 3
        assert eve.request("GET", "/api/events/topic/hypha.cluster") == []
