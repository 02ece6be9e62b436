"""An id identifies an event only within its topic, so a publisher cannot use it against another topic."""

import json
import uuid

import pytest

from support.access import Guarded, fetch, status
from support.cluster import poll
from support.commands import succeeded
from support.dead_letters import operator, socket
from support.durable import data_command
from support.events import bus, event, ids, message, topic
from support.history import SMALL_LOG, eventually, expect_stored, flood
from support.world import call


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Guarded(tmp_path_factory.mktemp("event-ids"), extra=SMALL_LOG, durable=True).start()
    cluster.mallory = cluster.token("mallory", "--can", "act agent mallory,write topic harmless")
    yield cluster
    cluster.stop()


def take(cluster, id: str | None = None) -> str:
    id = id or str(uuid.uuid4())
    assert status(cluster[0], "POST", "/api/events?ack=3", cluster.mallory, bus("harmless", source="mallory", id=id)) == 201
    return id


@pytest.mark.parametrize("path, headers", [
    ("/compat/cloudevents/topics/{}", {"ce-specversion": "1.0", "ce-id": "1001", "ce-source": "shop", "ce-type": "placed"}),
    ("/api/events", {"Idempotency-Key": "order-1001"})])
def test_a_computed_id_cannot_be_taken(cluster, path, headers):
    node, orders = cluster[0], topic()
    # Publishing and erasing the event reveals its id.
    assert node.post(path.format(orders), bus(orders), headers=headers).ok
    [id] = ids(call(node, "GET", f"/api/events/topic/{orders}"))
    call(node, "DELETE", f"/api/events/{id}")
    take(cluster, id)
    for _ in range(2):
        assert node.post(path.format(orders), bus(orders), headers=headers).ok
    expect_stored(cluster[1], orders, [id])


def test_a_chosen_id_cannot_be_taken_from_any_kind_of_event(cluster):
    node, id = cluster[1], take(cluster)
    call(node, "PUT", "/api/agents/ada", {})
    chat = call(node, "POST", "/api/chats", {"chat_type": "group", "created_by": "ada"})["id"]
    for path, body in [("/api/events", bus("orders")), ("/api/events", event(scope="harmless")), ("/api/bus/messages", message("ada", "bob")),
                       (f"/api/chats/{chat}/messages", {"from": "ada", "content": "hi"}), ("/api/logs", {"message": "hi"}),
                       ("/api/costs", {"model": "m", "prompt_tokens": 1})]:
        responses = [node.post(path, body | {"id": id}) for _ in range(2)]
        assert [response.status_code for response in responses] == [201, 200], responses[0].text
    node.emit(bus("orders", "different", id=id), expected=409)


def test_a_taken_id_is_acknowledged_at_another_node(cluster):
    jobs, id = topic(), str(uuid.uuid4())
    with socket(cluster[0], operator(cluster[0])) as consumer:
        consumer.command(type="subscribe", group=jobs, filter={"topic": jobs})
        cluster[0].emit(bus(jobs, id=id))
        take(cluster, id)
        consumer.wait(lambda message: message["type"] == "event")
        assert call(cluster[0], "GET", f"/api/groups/{jobs}")["in_flight"] == 1
        call(cluster[1], "POST", f"/api/groups/{jobs}/ack", {"id": id})
        eventually(lambda: call(cluster[0], "GET", f"/api/groups/{jobs}")["in_flight"], 0, "the job is finished")


@pytest.mark.parametrize("order", [("mallory", "shop"), ("shop", "mallory")], ids="-".join)
def test_requests_with_one_id_do_not_share_a_reply(cluster, order):
    node, id = cluster[0], str(uuid.uuid4())
    callers = {"mallory": (cluster.mallory, "harmless"), "shop": (cluster.token("shop", "--can", "act agent shop,write topic ask"), "ask")}

    def ask(name: str) -> dict:
        return json.loads(fetch(node, "POST", "/api/request", callers[name][0], {"timeout_ms": 50}, bus(callers[name][1], source=name, id=id))[1])

    asked = {name: ask(name) for name in order}
    node.emit(bus(asked["shop"]["response_topic"], "shipped", correlation_id=id))
    assert (ask("shop")["type"], ask("mallory")["code"]) == ("shipped", "no_reply")


def test_both_events_survive_the_archive_a_restart_and_an_import(cluster, tmp_path):
    node, orders, id = cluster[1], topic(), take(cluster)
    earlier = node.emit(bus(orders))["id"]
    call(node, "POST", "/api/events?ack=3", bus(orders, id=id))
    flood(*cluster)
    node.kill()
    node.start()
    cluster.wait_ready()
    node.emit(bus(orders, id=id), expected=200)
    node.emit(bus(topic(), id=id), expected=201)
    expect_stored(node, orders, [earlier, id])
    assert ids(call(node, "GET", f"/api/events/topic/{orders}?before={id}")) == [earlier]
    for name in orders, "harmless":
        assert call(node, "GET", f"/api/events/{id}?topic={name}")["topic"] == name

    export = tmp_path / "export"
    export.write_text(succeeded(data_command("export", node.data, "--topic", orders, "--topic", "harmless")))
    call(cluster[0], "POST", "/api/purges", {"topic": orders})
    poll(lambda: not call(node, "GET", f"/api/events/topic/{orders}"), 10, "the purge has arrived")
    cluster.operate("data", "import", str(export))
    expect_stored(node, orders, [earlier, id])
