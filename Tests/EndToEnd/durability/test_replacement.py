"""Replaces all three machines of a cluster, and then restarts them again and again, under load from the Python SDK.

The cluster holds a backlog of jobs that is far larger than its memory, so a new machine must copy it from the archives
before the next one is wiped. Meanwhile clients publish more jobs, and compete for a few counters with conditional writes.
All writes have `ack=majority`. HYPHA_BACKLOG_MB and HYPHA_RESTARTS select a smaller run.
"""

import asyncio
import contextlib
import hashlib
import os
import random
import uuid

import pytest
from hypha_cluster import AsyncClient, errors

from support.cluster import Node, poll
from support.history import create_group, join_group
from support.world import World, call, settle

BACKLOG_MB = int(os.environ.get("HYPHA_BACKLOG_MB", "500"))
RESTARTS = int(os.environ.get("HYPHA_RESTARTS", "50"))
JOB_BYTES, JOBS_PER_REQUEST = 8_000, 50
COUNTERS, WRITERS = ["red", "green", "blue", "black"], 12
# The longest wait for one step of the operator, such as the copy of the whole backlog.
PATIENCE_S = 1_800


def payload(id: str) -> str:
    """The data of a job. It follows from the id, so a reader can verify it."""
    return hashlib.shake_128(id.encode()).hexdigest(JOB_BYTES // 2)


class Load:
    """The clients, and the outcomes of their writes.

    The value of a counter is the id of its last write, and each write replaces the value that its client has read. The
    writes that led to the final value therefore form a chain. An acknowledged write outside that chain is a lost update.
    """

    def __init__(self, nodes: list[Node]):
        self.urls = [node.url for node in nodes]
        self.jobs: set[str] = set()
        self.predecessors: dict[str, str | None] = {}
        self.accepted: set[str] = set()
        self.refused: set[str] = set()
        self.is_running = False

    def client(self) -> AsyncClient:
        return AsyncClient(random.sample(self.urls, len(self.urls)), ack="majority", retry_timeout=PATIENCE_S)

    async def fill_backlog(self):
        async with self.client() as client, asyncio.timeout(PATIENCE_S):
            while len(self.jobs) * JOB_BYTES < BACKLOG_MB * 1_000_000:
                ids = [str(uuid.uuid4()) for _ in range(JOBS_PER_REQUEST)]
                jobs = [{"id": id, "topic": "jobs", "type": "job", "source": "ada", "data": payload(id)} for id in ids]
                # Publishers are refused while the archive lags behind the log.
                with contextlib.suppress(errors.BacklogFull):
                    results = await client.request("POST", "/api/events", jobs, idempotent=True)
                    self.jobs.update(id for id, result in zip(ids, results) if result["status"] in (200, 201))
                if not self.jobs.issuperset(ids):
                    await asyncio.sleep(0.1)

    async def publish(self):
        async with self.client() as client:
            while self.is_running:
                id = str(uuid.uuid4())
                with contextlib.suppress(errors.BacklogFull):
                    await client.publish("jobs", "job", payload(id), id=id)
                    self.jobs.add(id)
                await asyncio.sleep(0.05)

    async def count(self):
        while self.is_running:
            # A client stays with a node until that stops, so lasting clients would all end up at the same node.
            async with self.client() as client:
                for _ in range(10):
                    await self.increment(client, random.choice(COUNTERS))

    async def increment(self, client: AsyncClient, counter: str):
        entry, id = await client.get_context(counter), str(uuid.uuid4())
        assert entry, f"the counter {counter} is missing"
        self.predecessors[id] = entry.value
        try:
            await client.set_context(counter, id, if_match=entry.etag)
            self.accepted.add(id)
        except errors.PreconditionFailed:
            self.refused.add(id)
        except (errors.ClusterUnreachable, errors.OutcomeUnknown, errors.AckTimeout):
            # The write may or may not have taken effect.
            pass

    async def during(self, operate, *arguments):
        """Runs the clients while the operator works in another thread."""
        before = len(self.jobs), len(self.accepted), len(self.refused)
        self.is_running = True
        clients = asyncio.gather(self.publish(), *(self.count() for _ in range(WRITERS)))
        try:
            await asyncio.to_thread(operate, *arguments)
        finally:
            self.is_running = False
        await clients
        jobs, accepted, refused = (len(ids) - count for ids, count in zip((self.jobs, self.accepted, self.refused), before))
        print(f"{operate.__name__}: {jobs} jobs published, {accepted} updates accepted and {refused} refused")
        assert jobs and accepted and refused, "the clients did not publish and compete"

    def check_counters(self, node: Node):
        chains = set()
        for counter in COUNTERS:
            id = call(node, "GET", f"/api/context/global/{counter}")["value"]
            while id is not None:
                chains.add(id)
                id = self.predecessors[id]
        lost, applied = len(self.accepted - chains), len(self.refused & chains)
        assert not lost, f"{node.name} has lost {lost} of {len(self.accepted)} updates"
        assert not applied, f"{node.name} has applied {applied} updates that were refused"

    async def check_history(self, node: Node):
        """A node copies the events that were evicted during a restart in the background, so this repeats the list."""
        async with AsyncClient(node.url) as client:
            for _ in range(10):
                listed = {job["id"] async for job in client.paginate("/api/events/topic/jobs", limit=200)}
                if self.jobs <= listed:
                    return
                await asyncio.sleep(3)
        raise AssertionError(f"{node.name} has lost {len(self.jobs - listed)} of {len(self.jobs)} jobs")

    def check_deliveries(self, node: Node):
        """Uses a stream, because the SDK's request for each acknowledgement would double the duration of the test."""
        waiting = set(self.jobs)
        # `event` fails if no job arrives for 20 seconds.
        with join_group(node, "workers", "jobs") as stream, contextlib.suppress(AssertionError):
            while waiting:
                job = stream.event()
                if job["data"] == payload(job["id"]):
                    waiting.discard(job["id"])
        missing = len(waiting)
        assert not missing, f"{missing} of {len(self.jobs)} jobs are not delivered intact"


def replace_in_turn(nodes: list[Node]):
    for node in nodes:
        node.end()
        node.wipe()
        node.join(nodes).start()
        poll(node.alive, PATIENCE_S, f"the new {node.name} is healthy")


def restart_in_turn(nodes: list[Node]):
    """Follows docs/operations/upgrades.md."""
    for number in range(RESTARTS):
        node = nodes[number % len(nodes)]
        node.end()
        node.start()
        poll(lambda: node.is_ready(len(nodes)), PATIENCE_S, f"{node.name} is healthy and reaches all members")


@pytest.fixture
def nodes(tmp_path):
    # With the profile `fast`, a busy node could be declared dead. That counts as a partition, in which updates may be lost.
    world = World(tmp_path, profile="lan")
    try:
        yield world.launch("a b c", "--log-bytes", "4MiB")
    finally:
        world.stop()


@pytest.mark.soak
def test_replacing_and_restarting_all_machines_loses_nothing(nodes):
    load = Load(nodes)
    create_group(nodes[0], "workers", "jobs")
    for counter in COUNTERS:
        call(nodes[0], "PUT", f"/api/context/global/{counter}", {"value": None})
    settle(nodes)
    asyncio.run(load.fill_backlog())
    for node in nodes:
        poll(lambda: call(node, "GET", "/api/groups/workers")["archived_bytes"] > (BACKLOG_MB - 10) * 1_000_000, PATIENCE_S,
             f"{node.name} has the backlog on its disk", every=0.2)

    for operate in replace_in_turn, restart_in_turn:
        asyncio.run(load.during(operate, nodes))
        settle(nodes)
        for node in nodes:
            asyncio.run(load.check_history(node))
            load.check_counters(node)
    load.check_deliveries(nodes[0])
    # pytest keeps the directories of its last runs, and these are large.
    for node in nodes:
        node.end()
        node.wipe()
