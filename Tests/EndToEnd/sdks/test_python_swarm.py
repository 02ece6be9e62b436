"""Signals, agents, chats and votes through the Python SDK, on three healthy nodes with a key."""

import asyncio
import contextlib
import itertools
import socket
import ssl
import subprocess
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypha_cluster import AsyncClient, AsyncTask, Client, Task, agent, call, errors
from hypha_cluster.testing import eventually, serving
from opentelemetry import trace

from support.keyed_cluster import KeyedCluster

TRACE = "0123456789abcdef0123456789abcdef"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with KeyedCluster(tmp_path_factory.mktemp("swarm")) as cluster:
        yield cluster


@pytest.fixture
def lab() -> str:
    """A new name for a chat or a scope."""
    return f"lab-{uuid.uuid4().hex[:8]}"


def contents(messages) -> list:
    return [message.content for message in messages]


def sessions(cluster, name: str) -> int:
    return sum(len(it["sessions"]) for it in cluster.client.request("GET", "/api/presence") if it["agent_id"] == name)


# Signals


def test_agents_learn_to_choose_the_pattern_that_works(cluster, lab):
    ada, approaches = cluster.agent("ada"), {"right": True, "wrong": False}
    for name in itertools.islice(itertools.cycle(approaches), 40):
        ada.report(lab, name, approaches[name])
    assert {ada.choose(lab, approaches) for _ in range(10)} == {"right"}
    best, worst = ada.rank(lab)
    assert (best.pattern, best.failures, worst.pattern, worst.successes) == ("right", 0, "wrong", 0)
    assert worst.success_rate_high < best.success_rate_low <= best.success_rate <= best.success_rate_high


def test_a_score_is_a_success_with_its_probability(cluster, lab):
    ada = cluster.agent("ada")
    reports = [ada.report(lab, "half", 0.5) for _ in range(40)]
    assert {(event.type, event.payload["value"]) for event in reports} == {("reward", 0.1), ("penalty", 0.1)}
    for outcome in (1.5, -1, float("nan"), None, "success"):
        with pytest.raises(ValueError, match="a score from 0 to 1"):
            ada.report(lab, "half", outcome)
    with pytest.raises(TypeError, match=r"patterns: expected a list, such as \['half'\]"):
        ada.choose(lab, "half")


def test_a_bad_pattern_is_refused_instead_of_changing_other_signals(cluster, lab):
    ada = cluster.agent("ada")
    report = lambda scope, pattern, **options: ada.report(scope, pattern, False, **options)  # noqa: E731
    for send in (report, ada.propose, ada.reward, ada.penalize):
        for pattern in ["", 3, *([None] if send in (report, ada.propose) else [])]:
            with pytest.raises(ValueError, match="pattern: expected"):
                send(lab, pattern)
        with pytest.raises(ValueError, match="payload: .*pattern"):
            send(lab, "fast", payload={"pattern": "slow"})
    for field in ("pattern", "action", "value"):
        with pytest.raises(ValueError, match=f"payload: .*{field}"):
            ada.reward(lab, payload={field: "slow"})
    assert ada.signals(lab) == []


def test_an_outcome_may_be_any_scalar_that_converts_to_a_float(cluster, lab):
    class Scalar:
        def __float__(self) -> float:
            return 1.0

    assert cluster.agent("ada").report(lab, "fast", Scalar()).type == "reward"


def test_a_subscriber_receives_proposals_and_the_rewards_that_refer_to_them(cluster, lab):
    ada, bob = cluster.agent("ada"), cluster.agent("bob", at=1)
    with bob.follow_signals(lab) as events, bob.watch_signals(lab) as changes:
        ada.propose(f"{lab}-other", "slow")
        proposal = ada.propose(lab, "fast", trace="idea", payload={"why": "it caches"})
        assert next(changes).strength == pytest.approx(0.3, abs=0.05)
        ada.reward(lab, value=0.5, parents=[proposal])
        ada.penalize(lab, "fast")
        first, second, third = itertools.islice(events, 3)
    assert (first.type, first.agent_id, first.trace_id, first.payload) == ("proposal", "ada", "idea", {"pattern": "fast", "why": "it caches"})
    assert (second.type, second.parent_ids, second.signals) == ("reward", [proposal.id], ["fast"])
    with ada.follow_signals(lab, cursor=second.cursor) as resumed:
        assert (next(resumed).id, third.type) == (third.id, "penalty")


# Agents


def test_a_registration_changes_only_its_fields_unless_it_replaces(cluster):
    cy = cluster.agent("cy")
    cy.register(capabilities=["sql"], resources=["gpu"], price=3, profile={"name": "Cy", "team": "blue"})
    merged = cy.register(description="Writes queries.", profile={"team": None})
    assert (merged.capabilities, merged.resources, merged.price, merged.profile) == (["sql"], ["gpu"], 3, {"name": "Cy"})
    assert [found.agent_id for found in cy.find_agents(capability="sql", resource="gpu")] == ["cy"]
    cy.register(status="offline")
    assert cy.find_agents(capability="sql") == []
    assert [len(cy.find_agents(capability="sql", present=present)) for present in (False, None)] == [1, 1]
    cy.register(price=4, replace=True)
    replaced = cy.show_agent("cy")
    assert (replaced.capabilities, replaced.description, replaced.price, replaced.status) == ([], None, 4, "active")


def test_a_registered_agent_is_connected_until_it_closes_or_retires(cluster):
    with cluster.client.watch_agents() as news:
        with cluster.agent("dee") as dee:
            dee.register()
            dee.register(status="idle")
            assert sessions(cluster, "dee") == 1
        eventually(lambda: sessions(cluster, "dee") == 0, "the closed client has disconnected")
        dee = cluster.agent("dee")
        dee.register()
        assert sessions(cluster, "dee") == 1
        dee.retire()
        eventually(lambda: sessions(cluster, "dee") == 0, "the retired agent has disconnected")
        types = (event.type for event in news if event.data["agent_id"] == "dee")
        assert list(itertools.islice(types, 3)) == ["AgentIntroduced", "AgentStatusUpdated", "AgentRetired"]
    assert "dee" not in [found.agent_id for found in dee.agents()]


def test_joining_a_chat_connects_a_known_agent_like_a_new_one(cluster, lab):
    for _ in range(2):
        with cluster.agent("gus") as gus:
            gus.chat(lab, create=True)
            assert sessions(cluster, "gus") == 1
        eventually(lambda: sessions(cluster, "gus") == 0, "the closed client has disconnected")


def test_a_worker_keeps_the_fields_that_it_does_not_declare(cluster):
    @agent(capabilities=["sql"])
    def clerk(text: str) -> str:
        return text

    owner = cluster.agent("clerk")
    fields = {"description": "Set by hand.", "resources": ["gpu"], "price": 3, "profile": {"a": 1}, "metadata": {"b": 2}, "cluster_concurrency": 1}
    owner.register(capabilities=["old"], status="offline", **fields)
    with serving(clerk, client=owner):
        manifest = owner.show_agent("clerk")
    assert manifest.model_dump(include={*fields, "capabilities", "status"}) == fields | {"capabilities": ["sql"], "status": "active"}


# Chats


def test_many_agents_create_one_chat_at_once_and_take_turns(cluster, lab):
    tokens, speaking = {f"bee{number}": cluster.token(f"bee{number}") for number in range(9)}, set()

    async def bee(number: int, name: str):
        async with AsyncClient(cluster.urls_from(number % 3), token=tokens[name]) as me:
            chat = await me.chat(lab, create=True)
            async with chat.turn():
                assert not speaking
                speaking.add(name)
                # The turn comes after all that the previous speakers have said, at any node.
                await chat.say(len(await chat.read()))
                speaking.remove(name)

    async def swarm():
        await asyncio.gather(*itertools.starmap(bee, enumerate(tokens)))

    asyncio.run(swarm())
    chat = cluster.agent("bee0").chat(lab)
    eventually(lambda: contents(chat.read(last=20)) == list(range(9)), "all have spoken")
    assert sorted(member.role for member in chat.members()) == ["member"] * 8 + ["owner"]


def test_reading_continues_where_it_has_stopped(cluster, lab):
    ada, bob = cluster.agent("ada"), cluster.agent("bob")
    writer, reader = ada.chat(lab, create=True), bob.chat(lab)
    for number in range(105):
        writer.say(number)
    assert contents(reader.read()) == list(range(105))
    assert reader.read() == []
    saved = reader.cursor
    for number in range(105, 109):
        writer.say(number)
    assert contents(reader.read(last=2)) == [107, 108]
    assert reader.read() == []
    assert contents(bob.chat(lab).read(cursor=saved)) == [105, 106, 107, 108]
    # The iteration stops in the middle of a page.
    assert next(reader.follow(cursor=saved)).content == 105
    assert contents(bob.chat(lab).read(cursor=reader.cursor))[-3:] == [106, 107, 108]
    reader.mark_read()
    assert [it["unread"] for it in bob.request("GET", "/api/agents/bob/unread")["chats"] if it["chat_id"] == lab] == [3]
    assert contents(reader.read()) == [106, 107, 108]
    with pytest.raises(ValueError, match="either last or cursor"):
        reader.read(last=1, cursor=saved)


def test_following_starts_now_or_after_the_last_read_and_ends_with_the_client(cluster, lab):
    writer, bob = cluster.agent("ada").chat(lab, create=True), cluster.agent("bob")
    writer.say("old")
    live, caught_up = bob.chat(lab).follow(), bob.chat(lab)
    caught_up.read()
    said = writer.say({"new": True})
    assert (next(live).id, next(caught_up.follow()).content) == (said.id, {"new": True})
    with ThreadPoolExecutor() as pool:
        rest = pool.submit(list, live)
        bob.close()
        assert rest.result(30) == []


def test_a_closed_chat_admits_only_those_who_were_added(cluster, lab):
    ada, bob, eve = cluster.agent("ada"), cluster.agent("bob"), cluster.agent("eve")
    bob.register()
    chat = ada.chat(lab, create=True, topic="Plans", open=False, members=["bob"])
    with pytest.raises(errors.Forbidden, match=r"chat\.add\(name\)") as refused:
        eve.chat(lab, create=True)
    assert refused.value.reason == "chat_closed"
    chat.add("eve", role="guest")
    eve.register(status="offline")
    assert {(it.agent_id, it.role, it.present) for it in chat.members() if it.agent_id != "ada"} == {("bob", "member", True), ("eve", "guest", False)}
    chat.say("For Bob", to="bob", private=True)
    assert (contents(bob.chat(lab).read()), eve.chat(lab).read()) == (["For Bob"], [])
    assert [found.topic for found in bob.chats() if found.id == lab] == ["Plans"]
    chat.remove("eve")
    bob.chat(lab).leave()
    assert [member.agent_id for member in chat.members()] == ["ada"]
    ada.private_chat("bob").say("Just us")
    assert contents(bob.private_chat("ada").read()) == ["Just us"]


def test_errors_advise_calls_of_the_sdk(cluster, lab):
    ada = cluster.agent("ada")
    chat = ada.chat(lab, create=True)
    chat.set_rules(required=True)
    outsider = cluster.agent("outsider")
    outsider.register(status="offline")
    for attempt, reason, advice in [
        (lambda: ada.chat("nowhere"), "chat_not_found", "create=True"),
        (lambda: chat.add("nobody"), "agent_not_registered", "register()"),
        (lambda: chat.say("Hi"), "turn_required", "chat.turn()"),
        (lambda: outsider.chat(lab, join=False).read(), "not_a_member", "chat(id)"),
        (lambda: outsider.chat(lab).take_turn(), "agent_offline", 'register(status="active")'),
        (lambda: ada.retire("outsider"), "grant_missing", "hypha run"),
        (lambda: Client(cluster.urls, token="").rank(lab), "token_missing", "token="),
    ]:
        with pytest.raises(errors.APIError) as refused:
            attempt()
        assert refused.value.reason == reason and advice in str(refused.value) and "/api/" not in str(refused.value), refused.value


def test_errors_without_a_reason_advise_calls_of_the_sdk_too(cluster, lab):
    chat = cluster.agent("ada").chat(lab, create=True)
    with pytest.raises(errors.UnknownBlob, match=r"client\.upload\(\)"):
        chat.say({"$blob": "sha256:" + "0" * 64})
    with pytest.raises(errors.Conflict, match=r"grant_turn\(name\)"):
        chat.grant_turn()
    with chat.turn(), pytest.raises(errors.Conflict, match=r"end_turn\(\)"):
        chat.grant_turn()


def test_an_untrusted_authority_is_explained_and_not_retried(tmp_path):
    pem, handshakes = tmp_path / "server.pem", []
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=node -keyout - -out -"
    pem.write_bytes(subprocess.run(command.split(), capture_output=True, check=True).stdout)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pem)

    def serve(listener: socket.socket):
        with contextlib.suppress(OSError):
            while connection := listener.accept()[0]:
                handshakes.append(connection)
                with contextlib.suppress(OSError):
                    tls.wrap_socket(connection, server_side=True).close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, args=[listener], daemon=True).start()
        with Client(f"https://127.0.0.1:{listener.getsockname()[1]}", retry_timeout=3) as client:
            with pytest.raises(errors.ClusterUnreachable, match="SSL_CERT_FILE.*hypha env"):
                client.rank("dates")
    assert len(handshakes) == 1


# Turns


def test_a_turn_is_passed_after_an_error_a_cancellation_and_a_timeout(cluster, lab):
    observer, token = cluster.agent("ada").chat(lab, create=True), cluster.token("bob")

    def state() -> tuple:
        speaker = observer.speaker()
        return speaker.current_speaker, speaker.queue

    async def until(*expected):
        await asyncio.to_thread(eventually, lambda: state() == expected, f"the speaker and the queue are {expected}")

    async def main():
        async with AsyncClient(cluster.urls, token=token) as bob:
            chat = await bob.chat(lab)

            async def hold():
                async with chat.turn():
                    await asyncio.Event().wait()

            async def cancel_when(*expected):
                holder = asyncio.create_task(hold())
                await until(*expected)
                holder.cancel()
                await asyncio.wait([holder])

            await cancel_when("bob", [])
            assert state() == (None, [])
            await asyncio.to_thread(observer.take_turn)
            await cancel_when("ada", ["bob"])
            assert state() == ("ada", [])
            with pytest.raises(TimeoutError, match="ada has it"):
                await chat.take_turn(timeout=0.1)
            assert state() == ("ada", [])

    observer.set_rules(slot=3600)
    asyncio.run(main())
    with pytest.raises(KeyboardInterrupt), observer.turn():
        raise KeyboardInterrupt
    assert state() == (None, [])
    observer.pass_turn()


def test_a_turn_is_taken_again_unless_it_is_strict_or_its_block_has_read(cluster, lab):
    chat, operator = cluster.agent("ada").chat(lab, create=True), cluster.client.chat(lab, join=False)
    with chat.turn():
        operator.end_turn()
        chat.say("again")
        assert chat.speaker().current_speaker == "ada"
    chat.set_rules(strict=True)
    with pytest.raises(errors.Conflict, match=r"chat\.turn\(\)") as refused, chat.turn():
        operator.end_turn()
        chat.say("strict")
    assert refused.value.reason == "turn_ended"
    chat.set_rules(strict=False, slot=1)
    with pytest.raises(errors.Conflict, match="slot="), chat.turn():
        assert contents(chat.read()) == ["again"]
        time.sleep(1.1)
        chat.say("late")
    with chat.turn():
        time.sleep(1.1)
        chat.say("slow")
    assert contents(chat.read()) == ["slow"]


def test_the_blocks_of_one_agent_queue_across_tasks_threads_and_clients(cluster, lab):
    shared, token = cluster.agent("counter").chat(lab, create=True), cluster.token("counter")

    def count(chat):
        with chat.turn():
            number = len(chat.read(last=20))
            time.sleep(0.1)
            chat.say(number)

    async def count_in_tasks():
        async def count():
            async with (chat := await me.chat(lab)).turn():
                await chat.say(len(await chat.read()))

        async with AsyncClient(cluster.urls[1], token=token) as me:
            await asyncio.gather(count(), count(), count(), count())

    @agent
    def counter(_: None, task: Task) -> None:
        count(task.client.chat(lab))

    with serving(counter, client=cluster.client), ThreadPoolExecutor(6) as pool:
        work = [pool.submit(cluster.client.execute, counter, None, timeout=60) for _ in range(3)]
        work += [pool.submit(count, shared), pool.submit(count, shared), pool.submit(asyncio.run, count_in_tasks())]
        for it in work:
            it.result(90)
    eventually(lambda: len(shared.read(last=20)) == 9, "all messages have arrived")
    assert contents(shared.read(last=20)) == list(range(9))


def test_a_block_keeps_its_turn_when_others_of_its_agent_nest_time_out_or_are_cancelled(cluster, lab):
    chat, other, token = cluster.agent("ada").chat(lab, create=True), cluster.agent("ada").chat(lab), cluster.token("ada")

    async def give_up():
        async def speak(timeout=None):
            async with chat.turn(timeout=timeout):
                await chat.say("out of turn")

        async with AsyncClient(cluster.urls, token=token) as ada:
            chat = await ada.chat(lab)
            cancelled = asyncio.create_task(speak())
            with pytest.raises(TimeoutError, match="another block"):
                await speak(timeout=0.2)
            cancelled.cancel()
            await asyncio.wait([cancelled])

    with chat.turn() as turn, ThreadPoolExecutor() as pool:
        with pytest.raises(RuntimeError, match="already runs in a turn"), other.turn(timeout=30):
            other.say("nested")
        pool.submit(asyncio.run, give_up()).result(60)
        assert chat.say("outer").token == turn.token
    with other.turn(timeout=30):
        assert contents(other.read()) == ["outer"]
    assert chat.speaker().current_speaker is None


def test_no_turn_is_taken_again_outside_a_block(cluster, lab):
    chat = cluster.agent("ada").chat(lab, create=True)

    def assert_has_ended():
        eventually(lambda: chat.speaker().current_speaker is None, "the turn is over")
        with pytest.raises(errors.Conflict, match="max_messages") as refused:
            chat.say("refused")
        assert refused.value.reason == "turn_ended"

    chat.set_rules(max_messages=1)
    for end in (chat.end_turn, lambda: chat.say("last")):
        chat.take_turn()
        end()
        assert_has_ended()
        chat.say("free")
        assert chat.speaker().current_speaker is None
    with chat.turn():
        assert chat.say("first").token < chat.say("second").token
    assert contents(chat.read()) == ["free", "last", "free", "first", "second"]


def test_a_moderator_grants_turns_by_priority(cluster, lab):
    chat = cluster.agent("ada").chat(lab, create=True)
    chat.set_rules(moderator="ada", order="priority", max_messages=3)
    with ThreadPoolExecutor() as pool:
        waiting = {name: pool.submit(cluster.agent(name).chat(lab).take_turn, priority=priority) for name, priority in [("bob", 1), ("fay", 9)]}
        eventually(lambda: chat.speaker().queue == ["fay", "bob"], "both wait")
        assert chat.grant_turn().token == waiting["fay"].result(30).token
        rules = chat.set_rules(moderator=None)
        chat.end_turn()
        assert waiting["bob"].result(30).current_speaker == "bob"
    assert (rules.moderator, rules.max_messages) == (None, 3)


def test_the_members_of_a_chat_vote(cluster, lab):
    ada, bob = cluster.agent("ada"), cluster.agent("bob")
    ada.chat(lab, create=True)
    bob.chat(lab)
    vote = ada.open_vote("When do we ship?", ["friday", "monday"], chat=lab, closes_in=600)
    ada.cast_ballot(vote.id, "monday")
    with pytest.raises(TimeoutError, match="still open"):
        ada.wait_for_vote(vote.id, timeout=0)
    assert bob.show_vote(vote.id).counts == {"friday": 0, "monday": 1}
    bob.cast_ballot(vote.id, "monday")
    assert ada.wait_for_vote(vote.id, timeout=30).outcome == "monday"


# Tasks and traces


def test_the_client_of_a_task_leaves_no_connection(cluster, lab):
    kept = []

    @agent
    def plain(_: None, task: Task) -> None:
        task.client.register(price=1)
        kept.append(task.client.watch_signals(lab))
        with (chat := task.client.chat(lab, create=True)).turn():
            chat.say("plain")

    @agent
    async def awaiting(_: None, task: AsyncTask) -> None:
        kept.append(await task.client.watch_agents())
        async with (chat := await task.client.chat(lab)).turn():
            await chat.say("awaiting")

    with serving(plain, awaiting, client=cluster.client):
        for function in (plain, awaiting):
            cluster.client.execute(function, None, timeout=60)
            eventually(lambda: sessions(cluster, function.name) == 1, "only the worker is connected")
    eventually(lambda: sessions(cluster, "plain") + sessions(cluster, "awaiting") == 0, "the agents have disconnected")
    assert contents(cluster.agent("ada").chat(lab).read()) == ["plain", "awaiting"]


def span(trace_id: str):
    context = trace.SpanContext(int(trace_id, 16), 0xAB, is_remote=False, trace_flags=trace.TraceFlags(1))
    return trace.use_span(trace.NonRecordingSpan(context))


def test_events_and_messages_keep_the_span_of_opentelemetry(cluster, lab):
    ada, token = cluster.agent("ada"), cluster.token("bob")
    chat = ada.chat(lab, create=True)

    async def report():
        async with AsyncClient(cluster.urls, token=token) as bob:
            return await bob.report(lab, "fast", True)

    with span(TRACE):
        sent = [ada.publish(lab, "t"), chat.say("Hi"), ada.propose(lab, "fast"), asyncio.run(report())]
    assert {it.traceparent for it in [*sent, *chat.read()]} == {f"00-{TRACE}-00000000000000ab-01"}
    assert [event.trace_id for event in sent[2:]] == [TRACE, TRACE]
    assert chat.say("Later").traceparent is None


def test_work_that_an_agent_starts_stays_in_the_trace_of_its_task(cluster, lab):
    @agent
    def writer(text: str, task: Task) -> str:
        return task.traceparent

    @agent
    def planner(text: str, task: Task) -> dict[str, str]:
        with span("f" * 32):
            in_unrelated_span = task.client.publish(lab, "t").traceparent
        with ThreadPoolExecutor() as pool:
            in_pool = pool.submit(task.client.publish, lab, "t").result().traceparent
        return {
            "post_task": task.client.wait_for_task(task.client.post_task("Write", text, to="writer").id).result,
            "execute": task.client.execute(writer, text),
            "call": call(writer, text).result(),
            "another client": cluster.client.publish(lab, "t").traceparent,
            "an unrelated span": in_unrelated_span,
            "a thread pool": in_pool,
        }

    with serving(planner, writer, client=cluster.client), span(TRACE):
        seen = cluster.client.execute(planner, "ants", timeout=60)
    assert {way: traceparent for way, traceparent in seen.items() if TRACE not in traceparent} == {}
