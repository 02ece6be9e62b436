"""Chats and turns of the Python SDK through crashes and partitions, on three nodes with a key."""

import collections
import itertools
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypha_cluster import Client, agent, errors
from hypha_cluster.testing import eventually, serving

from support.clocks import pass_skew
from support.cluster import clean_environment
from support.keyed_cluster import KeyedCluster

PATIENCE_S = 90
#: In seconds. No test can pass because a turn has expired.
SLOT = 3600


@pytest.fixture
def cluster(tmp_path):
    with KeyedCluster(tmp_path) as cluster:
        yield cluster


def meet(cluster, fails_over: bool = True, **places: int) -> list:
    """Returns each agent's chat, once all nodes know all members."""
    chats = [cluster.agent(name, at, fails_over=fails_over).chat("lab", create=True) for name, at in places.items()]
    chats[0].set_rules(slot=SLOT)
    for node in cluster.nodes:
        view = node.client().chat("lab", join=False)
        eventually(lambda: len(view.members()) == len(places) and view.speaker().slot_ms == SLOT * 1000, f"{node.name} knows the chat")
    return chats


def contents(messages) -> list:
    return [message.content for message in messages]


def nodes_of(node, name: str) -> list[str]:
    """The nodes at which an agent is connected, as one node sees it."""
    connected = node.client().request("GET", "/api/presence")
    return [it["node"] for found in connected if found["agent_id"] == name for it in found["sessions"] if not it["node_gone"]]


def test_reading_and_following_get_each_message_once_through_a_partition_and_a_crash(cluster):
    ada, bob, _ = meet(cluster, ada=1, bob=0, cy=2)
    cy = cluster.agent("cy", 2, fails_over=False).chat("lab")
    stream, read = cluster.agent("bob").chat("lab").follow(), []

    def has_read(count: int) -> bool:
        read.extend(contents(bob.read()))
        return len(read) >= count

    cluster.partition([cluster.nodes[2]])
    cy.say("Do not ship: the audit failed.")
    ada.say("Shall we ship?")
    eventually(lambda: has_read(1), "bob has the newer message")
    followed = [next(stream).content]
    cluster.heal()
    eventually(lambda: has_read(2), "bob has the older message from the other side")
    followed.append(next(stream).content)
    cluster.nodes[0].kill()
    ada.say("We wait.")
    eventually(lambda: has_read(3), "bob has failed over")
    followed.append(next(stream).content)
    assert read == followed == ["Shall we ship?", "Do not ship: the audit failed.", "We wait."]


def test_a_message_that_was_retried_on_the_other_side_is_read_once(cluster):
    ada, bob = meet(cluster, fails_over=False, ada=2, bob=0)
    stream = bob.follow(last=0)
    cluster.partition([cluster.nodes[2]])
    message = {"id": str(uuid.uuid4()), "from": "ada", "content": "once"}
    for node in (cluster.nodes[2], cluster.nodes[0]):
        node.client().request("POST", "/api/chats/lab/messages", message)
    assert next(stream).content == "once"
    cluster.heal()
    ada.say("last")
    assert next(stream).content == "last"


def test_both_speakers_of_a_partition_finish_their_turns_after_the_heal(cluster):
    chats = meet(cluster, fails_over=False, ada=0, cy=2)
    cluster.partition([cluster.nodes[2]])
    have_turns, has_healed = threading.Barrier(3), threading.Event()

    def speak(chat):
        with chat.turn(timeout=PATIENCE_S) as turn:
            have_turns.wait(PATIENCE_S)
            has_healed.wait(PATIENCE_S)
            return turn.token, chat.say("after the heal").token

    with ThreadPoolExecutor() as pool:
        speakers = [pool.submit(speak, chat) for chat in chats]
        have_turns.wait(PATIENCE_S)
        cluster.heal()
        eventually(lambda: len({chat.speaker().token for chat in chats}) == 1, "one turn is revoked")
        has_healed.set()
        tokens = [speaker.result(PATIENCE_S) for speaker in speakers]
    assert sorted(granted == used for granted, used in tokens) == [False, True]
    eventually(lambda: sorted(it.sender for it in chats[0].read(last=9)) == ["ada", "cy"], "each has spoken once")


def test_a_request_that_both_sides_have_received_gets_one_turn(cluster):
    ada, bob = meet(cluster, fails_over=False, ada=0, bob=2)
    cluster.partition([cluster.nodes[2]])
    with bob.turn(timeout=PATIENCE_S):
        # A later turn has a higher token than bob's, so it outlasts the heal.
        with ada.turn(timeout=PATIENCE_S):
            pass
        ada.take_turn(timeout=PATIENCE_S)
        # The grant has removed her from the queue, and the later write wins.
        pass_skew()
        repeated = {"holder": ada._async._client._presence.holder}
        cluster.nodes[2].client("ada").request("POST", "/api/chats/lab/speaker/request", repeated, idempotent=True)
        cluster.heal()
        eventually(lambda: (it := ada.speaker()).current_speaker == "ada" and it.queue == ["ada"], "ada speaks and waits")
        ada.pass_turn()
        assert ada.speaker().current_speaker is None


def test_a_turn_and_a_wait_for_it_outlast_their_node(cluster):
    ada, bob = meet(cluster, ada=0, bob=0)

    def answer():
        with bob.turn(timeout=PATIENCE_S):
            bob.say("second")

    with ThreadPoolExecutor() as pool:
        with ada.turn():
            answering = pool.submit(answer)
            eventually(lambda: ada.speaker().queue == ["bob"], "bob waits")
            cluster.nodes[0].kill()
            ada.say("first")
        answering.result(PATIENCE_S)
    eventually(lambda: contents(ada.read(last=9)) == ["first", "second"], "both have spoken in order")
    eventually(lambda: nodes_of(cluster.nodes[1], "ada"), "ada has connected again")


def test_connections_move_with_the_requests_to_the_other_side_of_a_partition(cluster):
    ada = cluster.agent("ada", at=2)
    chat, events = ada.chat("lab", create=True), ada.follow_signals("dates")
    chat.set_rules(strict=True)
    eventually(lambda: all(node.client().chat("lab", join=False).speaker().strict for node in cluster.nodes), "all nodes know the rule")
    cluster.partition([cluster.nodes[2]])
    # Her node has no majority, so her request goes to another.
    with chat.turn():
        eventually(lambda: {"node-1", "node-2"} & set(nodes_of(cluster.nodes[0], "ada")), "ada is connected where she speaks")
        eventually(lambda: "node-3" not in nodes_of(cluster.nodes[2], "ada"), "her old node has no connection of hers")
        assert ada.propose("dates", "iso").id == next(events).id


def test_an_agent_that_has_written_on_both_sides_of_a_partition_keeps_learning_and_talking(cluster):
    ada = cluster.agent("ada", at=2)
    chat = ada.chat("lab", create=True)
    chat.set_rules(strict=True)
    eventually(lambda: all(node.client().chat("lab", join=False).speaker().strict for node in cluster.nodes), "all nodes know the rule")
    cluster.partition([cluster.nodes[2]])
    ada.report("dates", "iso", True)
    # Her node has no majority, so she continues at another. No node has all her writes from then on.
    with chat.turn():
        chat.say("hello")
    assert ada.choose("dates", ["iso"]) == "iso"
    assert [member.agent_id for member in chat.members()] == ["ada"]


def test_the_timeout_of_a_turn_also_ends_its_retries(cluster):
    [ada] = meet(cluster, fails_over=False, ada=2)
    ada.set_rules(strict=True)
    with ThreadPoolExecutor() as pool, Client(cluster.urls[2], token=cluster.token("ada"), retry_timeout=2 * PATIENCE_S) as patient:
        chat = patient.chat("lab")
        cluster.partition([cluster.nodes[2]])
        with pytest.raises(errors.NoMajority):
            pool.submit(chat.take_turn, timeout=1).result(PATIENCE_S)


def test_the_turn_of_a_killed_agent_moves_on(cluster):
    [ada] = meet(cluster, ada=0)
    token = cluster.token("bob")
    # Bob is registered, so no registration opens his connection.
    cluster.client.request("PUT", "/api/agents/bob", {}, params={"ack": "mem:3"})
    script = "import hypha_cluster; hypha_cluster.Client().chat('lab').take_turn(); input()"
    environment = clean_environment(HYPHA_NODES=cluster.urls[1], HYPHA_TOKEN=token)
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, env=environment) as bob:
        eventually(lambda: ada.speaker().current_speaker == "bob", "bob has the turn", PATIENCE_S)
        bob.kill()
    assert ada.take_turn(timeout=PATIENCE_S).current_speaker == "ada"


def test_a_chat_that_loses_its_id_continues_under_the_new_one(cluster):
    ada, cy = cluster.agent("ada", at=0, fails_over=False), cluster.agent("cy", at=2, fails_over=False)
    cluster.partition([cluster.nodes[2]])
    first, second = ada.chat("board", create=True, open=False), cy.chat("board", create=True, open=False)
    second.say("before")
    assert contents(second.read()) == ["before"]
    cluster.heal()
    eventually(lambda: [chat.id for chat in cy.chats()] != ["board"], "the later chat is renamed")
    second.say("after")
    assert second.id.startswith("board~") and contents(second.read()) == ["after"]
    assert (first.id, first.read()) == ("board", [])


def test_a_worker_that_fails_over_keeps_its_manifest(cluster):
    @agent(capabilities=["sql"])
    def clerk(text: str) -> str:
        return text

    with serving(clerk, client=cluster.agent("clerk")):
        with cluster.agent("clerk", at=1) as owner:
            owner.register(resources=["translation"], price=3)
        cluster.nodes[0].kill()
        cluster.client.execute(clerk, "ping", timeout=PATIENCE_S)
        assert [(found.capabilities, found.price) for found in cluster.client.find_agents(resource="translation")] == [(["sql"], 3)]


def test_a_swarm_keeps_talking_through_a_partition_a_heal_and_a_crash(cluster):
    places = {"ada": 0, "bob": 1, "cy": 2, "dee": 2}
    chats, said, is_over = dict(zip(places, meet(cluster, **places))), collections.Counter(), threading.Event()

    def talk(name: str):
        for number in itertools.takewhile(lambda _: not is_over.wait(0.05), itertools.count()):
            with chats[name].turn(timeout=PATIENCE_S):
                chats[name].say(f"{name} {number}")
            said[name] += 1

    def all_speak_again():
        before = said.copy()
        eventually(lambda: any(it.done() for it in talkers) or all(said[it] >= before[it] + 3 for it in places), "all speak", PATIENCE_S)

    with ThreadPoolExecutor(len(places)) as pool:
        talkers = [pool.submit(talk, name) for name in places]
        try:
            for fault in (lambda: cluster.partition([cluster.nodes[2]]), cluster.heal, cluster.nodes[0].kill):
                all_speak_again()
                fault()
            all_speak_again()
        finally:
            is_over.set()
    for talker in talkers:
        talker.result()
    expected, history = sorted(f"{name} {number}" for name in places for number in range(said[name])), []
    eventually(lambda: history.extend(contents(chats["cy"].read())) or len(history) >= len(expected), "all messages have arrived")
    assert sorted(history) == expected
