"""What the SDKs hand to a program is not done until the program has handled it, and no loss stays hidden."""

import asyncio
import contextlib
import subprocess
import sys
import threading
import time

import pytest
from hypha_cluster import AsyncClient, AsyncTask, Client, agent, errors
from hypha_cluster._consumer import retry_delay
from hypha_cluster.testing import eventually, serving

from support.access import Guarded
from support.cluster import clean_environment, hypha_binary
from support.history import SMALL_LOG, flood
from support.scenario import unique


class Bob:
    """An agent with a token of the default role, and three waiting messages."""

    def __init__(self, cluster: Guarded):
        self.name, self.nodes = unique("bob"), list(cluster)
        self.token = cluster.token(self.name, "--role", "agent")["Authorization"].split()[1]
        self.urls = [node.url for node in cluster]
        self.observer = self.client()
        for number in range(3):
            self.observer.send(self.name, number)

    def client(self, kind=Client):
        return kind(self.urls, agent=self.name, token=self.token)

    def counts(self) -> tuple[int, int]:
        """The waiting messages, and the leased ones."""
        counts = self.observer.request("GET", "/api/bus/count", params={"agent_id": self.name})
        return counts["count"], counts.get("leased", 0)


@pytest.fixture
def bob(guarded):
    bob = Bob(guarded)
    yield bob
    bob.observer.close()


def contents(messages) -> list:
    return [message.content for message in messages]


# Direct messages in Python


def test_the_next_receive_and_a_clean_close_acknowledge(bob):
    with bob.client() as me:
        assert contents(me.receive(limit=1)) == [0] and bob.counts() == (2, 1)
        assert contents(me.receive()) == [1, 2] and bob.counts() == (0, 2)
    assert bob.counts() == (0, 0)


@pytest.mark.parametrize("closing", [lambda client: client, contextlib.closing], ids=["with", "close"])
def test_an_exception_returns_the_messages(bob, closing):
    with pytest.raises(ZeroDivisionError), closing(bob.client()) as me:
        [1 / message.content for message in me.receive()]
    assert bob.counts() == (3, 0)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_threads_acknowledge_only_their_own_messages_and_a_failed_one_returns_them(bob, monkeypatch):
    monkeypatch.setattr("hypha_cluster._inbox._ThreadFailures._is_watching", False)
    monkeypatch.setattr(threading, "excepthook", threading.excepthook)
    may_fail = threading.Event()

    def work():
        me.receive(limit=1)
        may_fail.wait()
        raise ValueError

    with bob.client() as me:
        (worker := threading.Thread(target=work, daemon=True)).start()
        eventually(lambda: bob.counts() == (2, 1), "the thread has a message")
        assert contents(me.receive()) == [1, 2] and me.receive() == [] and bob.counts() == (0, 1)
        may_fail.set()
        worker.join()
        assert contents(me.receive()) == [0]


def test_a_cancelled_receive_and_a_cancelled_task_lose_nothing(bob):
    async def main():
        async with bob.client(AsyncClient) as me:
            async def work():
                await me.receive()
                await asyncio.Event().wait()

            worker = asyncio.create_task(work())
            await asyncio.to_thread(eventually, lambda: bob.counts() == (0, 3), "the task has the messages")
            worker.cancel()
            await asyncio.wait([worker])
            assert contents(await me.receive()) == [0, 1, 2]
            await me.acknowledge()

            waiting = asyncio.create_task(me.receive(wait=30))
            await asyncio.sleep(0.1)
            bob.observer.send(bob.name, "late")
            # This blocks the loop, so the task is cancelled after the node has responded.
            eventually(lambda: bob.counts() == (0, 1), "the message is leased")
            waiting.cancel()
            await asyncio.wait([waiting])
            assert waiting.cancelled() and contents(await me.receive()) == ["late"]

    asyncio.run(main())
    assert bob.counts() == (0, 0)


def test_a_result_of_receive_that_nobody_has_read_comes_again(bob):
    async def main():
        async with bob.client(AsyncClient) as me:
            assert (await asyncio.wait_for(me.receive(limit=1), 30))[0].content == 0
            await asyncio.wait([asyncio.create_task(me.receive())])

    asyncio.run(main())
    assert contents(bob.observer.receive()) == [1, 2]


def test_a_task_that_fails_keeps_the_message_of_a_wrapped_receive(bob):
    async def main():
        async def work():
            for message in await asyncio.create_task(me.receive()):
                1 / (message.content - 1)

        async with bob.client(AsyncClient) as me:
            await asyncio.gather(work(), return_exceptions=True)

    asyncio.run(main())
    assert contents(bob.observer.receive()) == [0, 1, 2]


def test_the_messages_that_a_loop_has_not_reached_come_again(bob):
    with bob.client() as me:
        for _ in me.receive():
            break
        with contextlib.suppress(ZeroDivisionError):
            for message in me.receive():
                assert me.receive() == [], "the loop keeps its messages"
                1 / (message.content - 1)
    assert bob.counts() == (1, 0) and contents(bob.observer.receive()) == [2]


@pytest.mark.parametrize("ending", ["cancel", "close", "timeout"])
def test_a_loop_that_is_interrupted_keeps_its_current_message(bob, ending):
    async def main():
        async with bob.client(AsyncClient) as me:
            is_stuck = asyncio.Event()

            async def work():
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(None) as limit:
                        for message in await me.receive():
                            if message.content == 1:
                                is_stuck.set()
                                limit.reschedule(0 if ending == "timeout" else None)
                                await asyncio.Event().wait()

            worker = asyncio.create_task(work())
            await (worker if ending == "timeout" else is_stuck.wait())
            if ending == "cancel":
                worker.cancel()

    asyncio.run(main())
    assert contents(bob.observer.receive()) == [1, 2]


def test_a_close_at_exit_after_a_crash_acknowledges_nothing(bob):
    script = "import atexit, hypha_cluster; me = hypha_cluster.Client(); atexit.register(me.close); [1 / it.content for it in me.receive()]"
    variables = clean_environment() | {"HYPHA_NODES": ",".join(bob.urls), "HYPHA_TOKEN": bob.token}
    assert "ZeroDivisionError" in subprocess.run([sys.executable, "-c", script], env=variables, capture_output=True, text=True).stderr
    assert contents(bob.observer.receive(wait=40)) == [0, 1, 2]


@pytest.mark.parametrize("output", [">/dev/full", ">&-"])
def test_the_command_keeps_the_messages_that_it_cannot_print(bob, output):
    variables = clean_environment() | {"HYPHA_NODES": ",".join(bob.urls), "HYPHA_TOKEN": bob.token}
    done = subprocess.run(["sh", "-c", f'"$0" message receive --agent {bob.name} {output}', hypha_binary()], env=variables)
    assert done.returncode == 1 and bob.counts() == (3, 0)


def test_a_task_acknowledges_its_messages_only_if_it_succeeds(bob):
    seen = []

    @agent(name=bob.name)
    async def reader(_: str, task: AsyncTask) -> None:
        seen.append(contents(await task.client.receive()))
        if len(seen) == 1:
            raise ValueError

    with bob.client() as me, serving(reader, client=me):
        assert me.wait_for_task(me.post_task("read", to=bob.name, attempts=2).id, timeout=60).status == "completed"
    assert seen == [[0, 1, 2]] * 2 and bob.counts() == (0, 0)


@pytest.mark.soak
def test_a_slow_receiver_keeps_its_messages_and_a_killed_one_loses_none(bob):
    """The receiver also blocks its event loop."""
    script = """if True:
        import asyncio, time, hypha_cluster
        async def main():
            print(len(await hypha_cluster.AsyncClient().receive()), flush=True)
            time.sleep(600)
        asyncio.run(main())"""
    variables = clean_environment() | {"HYPHA_NODES": ",".join(bob.urls), "HYPHA_TOKEN": bob.token}
    with subprocess.Popen([sys.executable, "-c", script], env=variables, stdout=subprocess.PIPE, text=True) as slow:
        try:
            assert slow.stdout.readline() == "3\n"
            assert bob.observer.receive(wait=40) == []
        finally:
            slow.kill()
    assert contents(bob.observer.receive(wait=90)) == [0, 1, 2]


# JavaScript


def test_javascript_acknowledges_what_its_loops_have_handled(bob, javascript):
    javascript(bob.nodes, """
        const me = connect(given.name);
        const counts = async () => {
          const { count, leased = 0 } = await me.request("GET", "/api/bus/count", undefined, { params: { agent_id: given.name } });
          return [count, leased];
        };
        for (const { content } of await me.receive({ limit: 1 })) {
          assert.deepEqual((await me.receive()).map((it) => it.content), [1, 2]);
          assert.deepEqual([content, await counts()], [0, [0, 3]]);
        }
        assert.deepEqual([await me.receive(), await counts()], [[], [0, 0]]);
        await assert.rejects(me.receive({ waitMs: 60_000, signal: AbortSignal.timeout(50) }), { name: "TimeoutError" });
        await me.send(given.name, "stop");
        for (const message of await me.receive()) break;
        await me.close();
        assert.deepEqual(errors, []);
    """, {bob.name: bob.token}, name=bob.name)
    assert bob.counts() == (0, 0)


def test_javascript_keeps_the_messages_of_a_loop_that_throws(bob, javascript):
    with pytest.raises(AssertionError, match="cannot handle 1"):
        javascript(bob.nodes, """
            const me = connect(given.name);
            try {
              for (const { content } of await me.receive()) if (content === 1) throw new Error(`cannot handle ${content}`);
            } finally {
              await me.close();
            }
        """, {bob.name: bob.token}, name=bob.name)
    assert contents(bob.observer.receive()) == [1, 2]


def test_a_stopped_javascript_worker_takes_no_task(one, javascript):
    javascript([one], """
        const me = connect(given.name);
        const working = me.work(() => "too late", { signal: stop.signal });
        await until(async () => JSON.stringify(await ada.request("GET", "/api/presence")).includes(given.name));
        stop.abort();
        const { id } = await ada.postTask("greet", null, { to: given.name, attempts: 1 });
        await working;
        const successor = me.work(() => "hello");
        assert.equal((await ada.waitForTask(id)).result, "hello");
        await me.close();
        await successor;
    """, name=unique("worker"))


# Queue groups


def test_a_slow_handler_keeps_its_event(three):
    """The handler blocks its event loop for several deadlines. Another node than its own coordinates the event."""
    group, attempts = unique("reports"), []

    async def handle(event):
        attempts.append(event.attempt)
        time.sleep(5)

    async def main():
        async with AsyncClient(three[1].url) as me:
            await me.consume(group, group, handle, ack_deadline=2)
            await asyncio.to_thread(eventually, lambda: three[0].get(f"/api/groups/{group}").ok, "the group is known")
            shop.publish(group, "requested")
            await asyncio.to_thread(eventually, lambda: shop.queue_group(group).acked, "it is done")

    with Client(three[0].url) as shop:
        asyncio.run(main())
        assert attempts == [1] and shop.queue_group(group).redelivered == 0


def test_the_default_retries_outlast_ten_minutes(three):
    group, attempts = unique("flaky"), []
    with Client(three[0].url) as me, me.consume(group, group, lambda event: 1 / (attempts.append(event.attempt) or len(attempts) - 1)):
        me.publish(group, "requested")
        eventually(lambda: me.queue_group(group).acked, "the second attempt has succeeded")
        default = me.request("GET", f"/api/groups/{group}")["max_attempts"]
    assert attempts == [1, 2]
    for max_attempts in (5, 6, 16, default, 100):
        delays = [retry_delay(attempt, max_attempts) for attempt in range(1, max_attempts)]
        assert delays[:3] == [1, 2, 4] and sum(delays) > 600
    assert retry_delay(1, 2) == retry_delay(2001, default) == 1


# Gaps


def test_a_dropped_broadcast_reaches_the_receiver_once(make_cluster, javascript):
    cluster = make_cluster(1, extra=("--mailbox-size", "10")).start()
    with Client(cluster[0].url, agent="ada") as ada, Client(cluster[0].url, agent="cy") as cy:
        assert cy.receive() == [] and cluster[0].post("/api/bus/mailbox/bob/take", None).ok
        for number in range(11):
            ada.send("broadcast", number)
        with pytest.raises(errors.EventsMissed, match="dropped 1 "):
            cy.receive()
        assert contents(cy.receive(limit=2)) == [1, 2]
    javascript(cluster, """
        await assert.rejects(bob.receive(), { name: "EventsMissed" });
        assert.deepEqual((await bob.receive({ limit: 2 })).map((it) => it.content), [1, 2]);
    """)


def test_gaps_in_chats_subscriptions_and_groups_reach_the_program(make_cluster, javascript):
    cluster, gaps = make_cluster(1, extra=SMALL_LOG).start(), []
    with Client(cluster[0].url, agent="ada") as ada:
        chat = ada.chat("lab", create=True)
        chat.say("first")
        chat.read()
        start, cursor = chat.cursor, ada.events("news").cursor
        ada.consume("readers", "news", print, when_full="drop").close()
        ada.publish("news", "lost")
        ada.request("POST", "/api/purges", {"topic": "news"})
        flood(cluster[0])
        chat.say("last")
        ada.publish("news", "last")

        with pytest.raises(errors.EventsMissed):
            chat.read()
        assert contents(chat.read()) == ["last"]
        with ada.chat("lab").follow(cursor=start) as messages:
            with pytest.raises(errors.EventsMissed):
                next(messages)
            assert next(messages).content == "last"

        with ada.subscribe("news", print, cursor=cursor, on_gap=gaps.append), ada.consume("readers", "news", print, on_gap=gaps.append):
            eventually(lambda: len(gaps) == 2, "both have reported their gaps")
    with pytest.raises(errors.EventsMissed), Client(cluster[0].url) as careless:
        careless.subscribe("news", gaps.append, cursor=cursor)
        eventually(lambda: len(gaps) == 3, "the event after the gap has arrived")

    javascript(cluster, """
        const chat = await ada.chat("lab");
        await assert.rejects(chat.read({ cursor: given.start }), { name: "EventsMissed" });
        assert.deepEqual((await chat.read()).map((it) => it.content), ["last"]);
        const messages = await (await ada.chat("lab")).follow({ cursor: given.start });
        await assert.rejects(messages.next(), { name: "EventsMissed" });
        assert.equal((await next(messages)).content, "last");
        await ada.close();

        const careless = connect("cy", nodes, { onError: undefined });
        await new Promise((received) => careless.subscribe("news", received, { cursor: given.cursor }));
        await assert.rejects(careless.close(), { name: "EventsMissed" });
    """, start=start, cursor=cursor)
