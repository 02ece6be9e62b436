"""Pydantic AI's conformance suite for durable engines, against a real node. pytest runs it in the frameworks' environment.

A recovery is a fork: a new execution that has the first steps of the journal, and replays them.
"""

import asyncio

import pytest
from hypha_cluster import now, workflow
from hypha_cluster.pydantic_ai import HyphaDurability
from hypha_cluster.testing import LocalCluster
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

AGENTS = {}
END = "end#1"


@workflow
async def run_agent(request: tuple[str, str]) -> str:
    name, prompt = request
    result = await AGENTS[name].run(prompt)
    # A fork from this step keeps the whole run.
    await now(name="end")
    return result.output


class Engine:
    name = "Hypha"

    def __init__(self, client):
        self.client = client

    def durability(self):
        return HyphaDurability()

    async def run(self, agent, prompt):
        AGENTS[agent.name] = agent
        return await asyncio.to_thread(lambda: self.outcome(self.client.start(run_agent, (agent.name, prompt)).id))

    async def recover(self, run, *, after=None):
        kept = run.units[:after]
        step = END if after is None else run.units[after]
        recovered = await asyncio.to_thread(lambda: self.outcome(self.client.fork(run.id, step).id))
        # A response has a timestamp, so a model call that ran again would have another value.
        before, later = await asyncio.gather(*(asyncio.to_thread(self.values, it.id, kept) for it in (run, recovered)))
        assert kept and before == later
        return recovered

    def values(self, id, names):
        return {step.name: step.value for step in self.client.steps(id) if step.name in names}

    def outcome(self, id):
        output = self.client.result(id, timeout=30)
        steps = [step for step in self.client.steps(id) if step.kind == "step" and step.name != END]
        return EngineRun(id, output, units=[step.name for step in steps if step.status == "completed"],
                         failed=[step.name for step in steps if step.status == "failed"])


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("node"), size=1) as cluster:
        cluster.serve(run_agent)
        yield cluster


class TestHypha(DurableEngineSuite):
    @pytest.fixture
    def engine(self, cluster, monkeypatch):
        monkeypatch.setenv("PYDANTIC_AI_REQUIRE_CONFORMANCE_EXTRAS", "1")
        return Engine(cluster.client)
