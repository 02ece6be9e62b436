"""One scenario through Python, JavaScript, the MCP tools and the command line, on three nodes with a key."""

import contextlib
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.cluster import poll
from support.keyed_cluster import KeyedCluster
from support.members import CommandLineMember, JavaScriptMember, MCPMember, PythonMember

PATIENCE_S = 90
#: The work is to add two numbers.
APPROACHES = {"add": lambda a, b: a + b, "concatenate": lambda a, b: int(f"{a}{b}"), "subtract": lambda a, b: a - b}


class Scenario:
    """The members act at the same time. It records what each has said and read."""

    def __init__(self, members: list, pool: ThreadPoolExecutor):
        self.members, self.pool = members, pool
        self.said, self.read = [], {member.name: [] for member in members}

    def each(self, action):
        list(self.pool.map(action, self.members, timeout=2 * PATIENCE_S))

    def work(self, phase: str):
        """Each member tries some approaches, and reports in the chat with two messages in one turn."""
        def work(member):
            for number in range(1, 5):
                approach = member.choose("sums", list(APPROACHES))
                member.report("sums", approach, APPROACHES[approach](number, 7) == number + 7)
            member.take_turn()
            for part in ("begins", "ends"):
                member.say(text := f"{phase}: {member.name} {part}")
                self.said.append(text)
            member.pass_turn()
        self.each(work)

    def catch_up(self, member, expected: list[str]):
        def has_all() -> bool:
            self.read[member.name] += member.catch_up()
            return set(self.read[member.name]) >= set(expected)
        poll(has_all, PATIENCE_S, f"{member.name} has read {expected}", every=0.2)

    def expect_whole_turns(self, member, phase: str, speakers: int):
        messages = [text.split()[1] for text in self.read[member.name] if text.startswith(phase)]
        assert len(messages) == 2 * speakers and messages[::2] == messages[1::2], f"{member.name} has read {self.read[member.name]}"


@pytest.fixture
def cluster(tmp_path):
    with KeyedCluster(tmp_path / "cluster") as cluster:
        yield cluster


@pytest.fixture
def scenario(cluster, tmp_path):
    """All members start at the first node. When that dies, two move to the second node, and two to the third."""
    if not shutil.which("node"):
        pytest.skip("Node.js is missing: apt-get install nodejs")
    left, right = cluster.urls[:2], cluster.urls[::2]
    with ThreadPoolExecutor(4) as pool, contextlib.ExitStack() as stack:
        members = [stack.enter_context(contextlib.closing(member)) for member in [
            PythonMember("python", left, cluster.token("python")),
            MCPMember("mcp", left, cluster.token("mcp")),
            JavaScriptMember("javascript", right, cluster.token("javascript"), tmp_path / "project"),
            CommandLineMember("command", right, cluster.token("command")),
        ]]
        yield Scenario(members, pool)


def test_four_clients_learn_and_talk_through_a_crash_and_a_partition(cluster, scenario):
    members, names = scenario.members, sorted(member.name for member in scenario.members)
    scenario.each(lambda member: member.register("sums"))
    assert [sorted(member.find("sums")) for member in members] == [names] * 4
    scenario.each(lambda member: member.join("lab"))
    # No member may get the turn only because another's has expired.
    cluster.client.chat("lab", join=False).set_rules(slot=3600, required=True)

    scenario.work("healthy")
    for member in members:
        scenario.catch_up(member, scenario.said)
        scenario.expect_whole_turns(member, "healthy", speakers=4)

    cluster.nodes[0].kill()
    scenario.work("crash")
    for member in members:
        scenario.catch_up(member, scenario.said)

    cluster.partition([cluster.nodes[2]])
    scenario.work("partition")
    for side in (members[:2], members[2:]):
        for member in side:
            scenario.catch_up(member, [f"partition: {it.name} ends" for it in side])
            scenario.expect_whole_turns(member, "partition", speakers=2)

    cluster.heal()
    cluster.nodes[0].restart()
    scenario.work("healed")
    for member in members:
        scenario.catch_up(member, scenario.said)
        assert sorted(scenario.read[member.name]) == sorted(scenario.said), f"{member.name} has not read each message once"
        poll(lambda: sorted(member.find("sums")) == names, PATIENCE_S, f"{member.name} finds all members")

    def counts(member) -> list[tuple]:
        return [(rank["pattern"], round(rank["successes"]), round(rank["failures"])) for rank in member.rank("sums")]

    poll(lambda: all(counts(member) == counts(members[0]) for member in members), PATIENCE_S, "all members have the same ranking")
    (best, successes, failures), *others = counts(members[0])
    # The 64 outcomes weigh between 0.7 and 1 each. Random choices would give a third of them to each approach.
    assert best == "add" and failures == 0 and successes > 2 * sum(failures for _, _, failures in others)
