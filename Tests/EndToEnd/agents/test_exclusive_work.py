"""A worker stops strict or keyed work before its claim can pass to another (docs/reference/tasks.md#exclusive-work)."""

import asyncio
import signal
import threading
import time
import uuid
from pathlib import Path

import pytest
from hypha_cluster import Client, agent, step, workflow
from hypha_cluster.testing import eventually, serving

from support.agents import Worker
from support.callers import paused
from support.folders import Folder
from support.journal import Holder, begin
from support.world import call


@pytest.mark.parametrize("hold", [Holder.of_task, Holder.of_step], ids=["task", "step"])
def test_only_exclusive_work_is_told_when_to_stop(one, hold):
    def keyed(**terms) -> Holder:
        key = {"concurrency_key": uuid.uuid4().hex}
        return hold(one, **key, **terms) if hold == Holder.of_task else hold(one, key, **terms)

    def told(holder: Holder) -> list:
        return [it.get("stop_after_ms") and round(it["stop_after_ms"] / 5_000) * 5 for it in (holder.task, holder.report("heartbeat"))]

    assert told(hold(one)) == [None, None]
    assert told(hold(one, strict=True)) == told(keyed()) == [25, 25]
    assert told(keyed(heartbeat_ms=60_000)) == [25, 55]
    # The node ends this attempt first, so that it counts as a timeout.
    assert told(keyed(timeout_ms=20_000)) == [20, 20]
    for caller, fields, expected in [
        (keyed(), {}, 25), (keyed(), {"detached": True}, None), (hold(one), {"concurrency_key": uuid.uuid4().hex}, 25),
    ]:
        callee = Holder(one, uuid.uuid4().hex)
        caller.append(begin("call", "call#1", steps=[{"id": "call", "agent_id": callee.agent}], **fields))
        assert told(callee.take()) == [expected] * 2


@pytest.mark.soak
def test_keyed_work_stays_with_a_disconnected_worker_until_that_has_stopped(one):
    call(one, "PUT", "/api/agents/bob", {})
    first = Worker(one, "bob", capacity=1, instance="first")
    call(one, "POST", "/api/agents/bob/execute?wait_ms=0", {"concurrency_key": "bob"})
    stop_after = first.receive(20)["data"]["stop_after_ms"] / 1000
    second = Worker(one, "bob", capacity=1, instance="second")
    first.socket.close()
    with pytest.raises(TimeoutError):
        second.receive(stop_after)
    assert second.receive(20)["type"] == "task"


def test_a_python_worker_that_reaches_no_node_stops_and_continues_later(make_cluster):
    node, events = make_cluster(1).start()[0], []

    @agent
    async def migrate(_: None) -> None:
        events.append("began")
        try:
            await asyncio.sleep(60 if len(events) == 1 else 0)
        finally:
            events.append("ended")

    with Client(node.url) as client, serving(migrate, client=client):
        steps = [{"id": "run", "agent_id": "migrate", "input": "{{input}}", "heartbeat_ms": 3_000}]
        call(node, "POST", "/api/executions?wait_ms=0", {"id": "e", "steps": steps, "concurrency_key": "database"})
        eventually(lambda: events, "it has begun")
        time.sleep(4)
        assert events == ["began"]
        with paused(node):
            eventually(lambda: events == ["began", "ended"], "it has stopped")
        assert call(node, "GET", "/api/executions/e?wait_ms=30000")["status"] == "completed"


def test_a_javascript_worker_that_reaches_no_node_stops(make_cluster, javascript):
    javascript(make_cluster(1).start(), """
        let signal;
        const working = bob.work((_, task) => once((signal = task.signal), "abort"), { signal: stop.signal });
        const steps = [{ id: "run", agent_id: "bob", heartbeat_ms: 3000, strict: true }];
        await ada.request("POST", "/api/executions?wait_ms=0", { steps });
        await until(() => signal);
        await sleep(4000);
        assert(!signal.aborted);
        process.kill(pids[0], "SIGSTOP");
        await Promise.race([once(signal, "abort"), sleep(10_000, null, { ref: false })]);
        const hasStopped = signal.aborted;
        stop.abort();
        process.kill(pids[0], "SIGCONT");
        assert(hasStopped);
        await working;
        """)


def test_a_runner_that_reaches_no_node_ends_the_program(make_cluster, tmp_path):
    node, pid = make_cluster(1).start()[0], tmp_path / "pid"
    folder = Folder(tmp_path / "agents", [node], files={"slow": f"#!/bin/sh\necho $$ > {pid}\nexec sleep 60"})
    try:
        call(node, "POST", "/api/executions?wait_ms=0", {"steps": [{"id": "run", "agent_id": "slow", "heartbeat_ms": 3_000, "strict": True}]})
        process = Path("/proc", eventually(lambda: pid.exists() and pid.read_text().strip(), "it has begun"))
        time.sleep(4)
        assert process.exists()
        with paused(node):
            eventually(lambda: not process.exists(), "it has stopped")
    finally:
        folder.stop()


@pytest.mark.soak
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
@pytest.mark.parametrize("victim", ["both", "coordinator", "the worker's node"])
def test_a_failover_with_default_settings_repeats_no_step(make_cluster, victim, fault):
    cluster, began, release = make_cluster(3, profile="lan", durable=True).start(60), [], threading.Event()

    async def migrate(name: str) -> None:
        began.append(name)
        while not release.is_set():
            await asyncio.sleep(0.1)

    @workflow(strict=True)
    async def strict(name: str) -> None:
        await step(migrate, name)

    @workflow
    async def keyed(name: str) -> None:
        await step(migrate, name)

    with Client([node.url for node in cluster]) as client, serving(strict, keyed, client=client):
        own = next(node for node in cluster if node.url == client._async._transport.nodes.current)
        other, survivor = (node for node in cluster if node is not own)
        coordinator = own if victim == "both" else other
        for name, fields in ("strict", {}), ("keyed", {"concurrency_key": "database"}):
            eventually(lambda name=name: coordinator.get(f"/api/workflows/{name}").ok, "the workflow is replicated")
            call(coordinator, "POST", f"/api/workflows/{name}/execute?wait_ms=0", {"id": name, "input": name} | fields)
        eventually(lambda: len(began) == 2, "both steps run")
        time.sleep(3.9)
        lost = coordinator if victim == "coordinator" else own
        lost.child.send_signal(fault)
        # A worker that cannot renew its claims stops within this time.
        time.sleep(32)
        lost.kill()
        release.set()
        assert [call(survivor, "GET", f"/api/executions/{id}?wait_ms=30000")["status"] for id in ("strict", "keyed")] == ["completed"] * 2
    assert sorted(began) == ["keyed", "strict"]
