"""The Python and JavaScript SDKs on live topics."""

import os
import sys

import pytest
from hypha_cluster import Client, NewEvent, PublishFailed, errors
from hypha_cluster._transport import RESPONSE_TIMEOUT, Transport

from support.cluster import poll
from support.history import policy_path, set_policy
from support.machines import log_in, run


@pytest.fixture
def nodes(three):
    """Three nodes at which `run.tokens` is live, and no subscriber from an earlier test."""
    set_policy(three[0], "run.tokens", live=True)
    for node in three:
        poll(lambda: node.get(policy_path("run.tokens")).ok and node.metric("hypha_live_peer_patterns") == 0, 20, f"{node.name} is ready")
    return three


def await_subscriber(node):
    poll(lambda: node.metric("hypha_live_peer_patterns") == 1, 20, f"{node.name} knows the subscriber")


@pytest.mark.parametrize("uses_socket", [True, False], ids=["WebSocket", "HTTP"])
def test_python_publishes_and_resumes(nodes, monkeypatch, uses_socket):
    if not uses_socket:
        monkeypatch.setattr(Transport, "_exchange_on_socket", lambda *request: Transport._exchange(*request, RESPONSE_TIMEOUT))
    large = "x" * (2 << 20)
    with Client(nodes[0].url, agent="ada") as ada, Client(nodes[1].url, agent="bob") as bob:
        with bob.events("run.*") as events:
            await_subscriber(nodes[0])
            assert not ada.publish("run.status", "started").is_live and not next(events).is_live
            assert ada.publish("run.tokens", "token", "a").is_live
            ada.publish_many(NewEvent("run.tokens", "token", it) for it in ("b", large, "c"))
            received = [next(events) for _ in range(4)]
        assert [it.data for it in received] == ["a", "b", large, "c"] and all(it.is_live for it in received)
        ada.publish_many([NewEvent("run.tokens", "token", "missed"), NewEvent("run.status", "done")])
        with ada.events("run.*", cursor=received[-1].cursor) as events:
            assert next(events).type == "done"
        assert list(ada.history("run.tokens")) == []


def test_python_refuses_an_explicit_ack_level(nodes):
    with Client(nodes[0].url, agent="ada", ack="peer") as ada:
        with pytest.raises(errors.Conflict) as refused:
            ada.publish("run.tokens", "token")
        with pytest.raises(PublishFailed) as failed:
            ada.publish_many([NewEvent("run.status", "started"), NewEvent("run.tokens", "token")])
    assert [refused.value.reason, *(error.reason for _, error in failed.value.failures)] == ["topic_is_live"] * 2


def test_python_streams_tokens_with_a_token_over_tls(edge, tmp_path):
    edge.operate("retention", "set", "tokens.>", "--live")
    script = """
from hypha_cluster import Client
with Client() as client, client.events("tokens.run") as events:
    for token in "Hello", "world":
        client.publish("tokens.run", "token", token)
    print(next(events).data, next(events).data, list(client.history("tokens.run")))
"""
    variables = log_in(edge, tmp_path) | {"PYTHONPATH": os.pathsep.join(sys.path)}
    assert run([sys.executable, "-c", script], variables).strip() == "Hello world []"


def test_javascript_publishes_and_resumes(nodes, javascript):
    javascript(nodes, """
        const events = await connect("bob", nodes[1]).events("run.*", { signal: stop.signal });
        await until(async () => (await (await fetch(`${nodes[0]}/metrics`)).text()).includes("\\nhypha_live_peer_patterns 1"));
        assert.equal((await ada.publish("run.tokens", "token", "a")).seq, 0);
        const { data, seq, cursor } = await next(events);
        assert.deepEqual([data, seq], ["a", 0]);
        await ada.publish("run.tokens", "token", "missed");
        await ada.publish("run.status", "done");
        assert.equal((await next(await ada.events("run.*", { cursor, signal: stop.signal }))).type, "done");
        await assert.rejects(connect("ada", nodes, { ack: "peer" }).publish("run.tokens", "token"), { reason: "topic_is_live" });
        stop.abort();
    """)
