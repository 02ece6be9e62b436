"""Gateways on two sides of a partition never spend more than a budget together."""

import openai

from cluster import poll
from provider import Provider
from test_llm import Gateway, ask

BUDGET, QUESTION = 600, 15


def test_two_sides_keep_to_one_budget(hosts, make_cluster, tmp_path):
    cluster = make_cluster(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on).start(40)
    provider = Provider()
    budget = {"value": {"tokens": BUDGET, "per": "month"}}
    assert cluster[0].request("PUT", "/api/context/budgets/ada?ack=mem:3", json=budget).status_code < 300
    configuration = {"providers": {"one": {"url": provider.url}}, "models": {"writer": ["one/big"]}}
    gateways = [Gateway(tmp_path, cluster, configuration, only=node) for node in (cluster[0], cluster[2])]
    spent = [0, 0]

    def spend(side: int, most: int) -> bool:
        """Asks so often, or until the gateway refuses."""
        for _ in range(most):
            try:
                ask(gateways[side].client(), max_tokens=10)
            except openai.RateLimitError as error:
                assert "budget of ada" in str(error)
                return False
            spent[side] += QUESTION
        return True

    assert spend(0, 5) and spend(1, 5)
    hosts.cut(2)
    while any([spend(0, 5), spend(1, 5)]):
        assert sum(spent) <= BUDGET, spent
    assert sum(spent) <= BUDGET and min(spent) > 5 * QUESTION, "both sides could spend some of it"
    hosts.join(2)

    def counted():
        return {node.get("/api/costs/summary").json()["total_tokens"] for node in cluster}

    poll(lambda: counted() == {sum(spent)}, 30, "all nodes have counted what both sides spent")
    # What one side had left, the other one may use now.
    while any([spend(0, 5), spend(1, 5)]):
        assert sum(spent) <= BUDGET, spent
    poll(lambda: counted() == {sum(spent)}, 30, "nothing is forgotten")
    assert BUDGET / 2 < sum(spent) <= BUDGET, spent
    for gateway in gateways:
        gateway.stop()
    provider.stop()
