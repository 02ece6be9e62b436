import pytest
from hypha_cluster.errors import ExecutionFailed
from hypha_cluster.testing import LocalCluster

from _model import reply
from refunds import Ticket, refund
from steps import count_refunds, order_amount, pay, review, triage, write

AGENTS = (refund, triage, order_amount, count_refunds, write, review)


def test_a_small_refund_needs_no_approval(hypha_node: LocalCluster) -> None:
    hypha_node.stub_model(reply)
    payments = hypha_node.stub(pay, "paid")
    hypha_node.serve(*AGENTS)
    outcome = hypha_node.client.execute(refund, Ticket("lee", "A17", "It is broken."))
    assert outcome.payment == "paid" and "$40.00" in outcome.reply
    assert [payment.amount for payment in payments.inputs] == [40]


def test_an_unknown_order_fails(hypha_node: LocalCluster) -> None:
    hypha_node.stub_model(reply)
    hypha_node.serve(*AGENTS)
    with pytest.raises(ExecutionFailed, match="there is no order Z9"):
        hypha_node.client.execute(refund, Ticket("lee", "Z9", "It is broken."))


def test_a_rejection_on_one_side_of_a_partition_pays_nothing(hypha_cluster: LocalCluster) -> None:
    hypha_cluster.stub_model(reply)
    payments = hypha_cluster.stub(pay, "paid")
    hypha_cluster.serve(*AGENTS)
    execution = hypha_cluster.client.start(refund, Ticket("lee", "B42", "It is broken."))
    approval = hypha_cluster.wait_for_approval(execution.id)

    cut_off = hypha_cluster.nodes[2]
    hypha_cluster.partition([cut_off])
    cut_off.client("ann").reject(approval)
    hypha_cluster.heal()

    assert hypha_cluster.client.result(execution.id, refund).payment is None
    assert payments.inputs == []
