"""A cluster refuses its 129th member. Most of the 128 are killed as soon as they have joined, because absent members count too."""

import pytest

from support.cluster import poll
from support.commands import hypha


def test_a_cluster_size_above_the_limit_is_refused():
    refused = hypha("serve", "--cluster-size", "129")
    assert refused.returncode == 2 and "--cluster-size" in refused.stderr and "128" in refused.stderr


@pytest.mark.soak
def test_the_129th_member_is_refused_until_a_former_one_is_removed(make_cluster):
    cluster = make_cluster(1, durable=True).start()
    first = cluster[0]

    def start():
        node = cluster.add()
        node.command[node.command.index("--join") + 1] = first.gossip_address
        node.start()
        return node

    for _ in range(127):
        member = start()
        first.wait_for_output(f"linked to {member.name} (", 20)
        member.kill()
    late = start()
    advice = late.wait_for_output("the cluster has reached its limit of 128 members", 20)
    assert "hypha member remove" in advice and late.status() == "joining"

    member.start()
    poll(member.alive, 30, "a member that restarts without its data is accepted")
    assert late.status() == "joining"

    poll(lambda: first.request("DELETE", "/api/cluster/members/n2").ok, 30, "a former member is removed")
    poll(late.alive, 90, "the refused node joins")
