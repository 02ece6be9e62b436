"""The README's swarm, on three nodes with a key, through the crash of an agent, the crash of a node and a partition."""

import signal

from hypha_cluster.errors import NotFound

from support.cluster import poll
from support.keyed_cluster import KeyedCluster
from support.readme_swarm import PATIENCE_S, expect_learning, expect_messages, swarm


def has_chat(node) -> bool:
    try:
        return len(node.client().chat("lab", join=False).members()) == 4
    except NotFound:
        return False


def test_the_swarm_keeps_talking_and_prefers_the_best_approach(tmp_path):
    with KeyedCluster(tmp_path) as cluster, swarm(cluster, ada=0, bob=1, cy=2, dee=1) as agents:
        first, second, third = cluster.nodes
        poll(lambda: all(map(has_chat, cluster.nodes)), PATIENCE_S, "all agents have joined", every=0.5)
        lab = second.client().chat("lab", join=False)
        # The swarm must not continue only because a turn has expired.
        lab.set_rules(slot=3600)
        expect_messages(first.client(), agents, "ada", "bob", "cy", "dee")

        def freezes_with_turn() -> bool:
            agents["dee"].send_signal(signal.SIGSTOP)
            speaker = lab.speaker()
            if "dee" in [speaker.current_speaker, *speaker.queue]:
                return True
            agents["dee"].send_signal(signal.SIGCONT)
            return False

        poll(freezes_with_turn, PATIENCE_S, "dee has the turn, or waits for it", every=0.03)
        agents["dee"].kill()
        expect_messages(first.client(), agents, "ada", "bob", "cy")

        first.kill()
        expect_messages(second.client(), agents, "ada", "bob", "cy")
        first.restart()

        cluster.partition([third])
        expect_messages(second.client(), agents, "ada", "bob")
        expect_messages(third.client(), agents, "cy")
        cluster.heal()
        for node in cluster.nodes:
            expect_messages(node.client(), agents, "ada", "bob", "cy")

        expect_learning(lab)
        assert [node.client().rank("dates")[0].pattern for node in cluster.nodes] == ["day-first"] * 3
