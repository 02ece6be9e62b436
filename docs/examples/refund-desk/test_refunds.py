import pytest
from hypha_cluster.errors import ExecutionFailed
from hypha_cluster.testing import LocalCluster

from _model import reply
from refunds import Ticket, refund
from steps import PAYMENTS, count_refunds, order_amount, review, triage, write

AGENTS = (refund, triage, order_amount, count_refunds, write, review)


def setup_function() -> None:
    PAYMENTS.clear()


def test_a_crash_during_the_payment_pays_once(hypha_node: LocalCluster) -> None:
    hypha_node.stub_model(reply)
    hypha_node.serve(*AGENTS)
    hypha_node.crash(before_record="pay")
    outcome = hypha_node.client.execute(refund, Ticket("lee", "A17", "It is broken."))
    assert outcome.payment == "refund-A17" and "$40.00" in outcome.reply
    assert list(PAYMENTS.values()) == [40]


def test_three_days_without_an_answer_are_a_rejection(hypha_node: LocalCluster) -> None:
    hypha_node.stub_model(reply)
    hypha_node.serve(*AGENTS)
    hypha_node.skip_time()
    assert hypha_node.client.execute(refund, Ticket("lee", "B42", "It is broken.")).payment is None


def test_an_unknown_order_fails(hypha_node: LocalCluster) -> None:
    hypha_node.stub_model(reply)
    hypha_node.serve(*AGENTS)
    with pytest.raises(ExecutionFailed, match="there is no order Z9"):
        hypha_node.client.execute(refund, Ticket("lee", "Z9", "It is broken."))


def test_a_rejection_on_one_side_of_a_partition_pays_nothing(hypha_cluster: LocalCluster) -> None:
    hypha_cluster.stub_model(reply)
    hypha_cluster.serve(*AGENTS)
    execution = hypha_cluster.client.start(refund, Ticket("lee", "B42", "It is broken."))
    approval = hypha_cluster.wait_for_approval(execution.id)

    cut_off = hypha_cluster.nodes[2]
    hypha_cluster.partition([cut_off])
    cut_off.client("ann").reject(approval)
    hypha_cluster.heal()

    assert hypha_cluster.client.result(execution.id, refund).payment is None
    assert not PAYMENTS
