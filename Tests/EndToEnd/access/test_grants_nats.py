"""Grants hold over NATS: inboxes, reply subjects, queues, and the subjects of the node."""

import json

import pytest

from support.access import Guarded
from support.cluster import poll
from support.dead_letters import bus_letter, operator, secret
from support.nats_wire import Wire, token, with_nats

DONE = b"PONG\r\n"
REFUSED = b"Permissions Violation"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = with_nats(Guarded(tmp_path_factory.mktemp("nats-grants"))).start()
    yield cluster
    cluster.stop()


def client(cluster, name: str, *arguments: str, at: int = 0) -> Wire:
    headers = cluster.token(name, *arguments)
    poll(lambda: cluster[at].get("/api/access/me", headers=headers).status_code == 200, 10, "the token has arrived")
    return Wire(cluster[at].nats, token(headers) | {"name": name})


def publish(subject: str, payload: str = "hi", reply: str = "") -> str:
    return f"PUB {subject} {reply} {len(payload)}\r\n{payload}\r\n"


def request_until_routed(sender: Wire, subject: str, inbox: str):
    """Repeats a request until a subscription of another node is known at the node of the sender."""
    poll(lambda: b" 503" not in sender.exchange(publish(subject, reply=inbox)), 10, "the request has a receiver")


@pytest.mark.parametrize("at", [0, 1])
def test_a_responder_cannot_listen_to_the_inbox_of_a_requester(cluster, at):
    inbox, subject = f"_INBOX.{secret()}", secret()
    ada, eve = client(cluster, "ada"), client(cluster, "eve", at=at)
    assert ada.exchange(f"SUB {inbox}.* 1\r\n") == DONE and eve.exchange(f"SUB {subject} 1\r\n") == DONE
    request_until_routed(ada, subject, f"{inbox}.1")
    assert inbox.encode() in eve.until(b"hi\r\n")
    for pattern in (f"{inbox}.*", f"{inbox}.>", f"{inbox}.2"):
        assert REFUSED in eve.exchange(f"SUB {pattern} 2\r\n"), pattern
    assert REFUSED in eve.exchange(publish(subject, reply=f"{inbox}.3"))
    assert eve.exchange(publish(f"{inbox}.1", "reply")) == DONE
    assert ada.until(b"reply\r\n").endswith(b"reply\r\n")
    # A client that reconnects keeps its inbox, even if the old connection is still open.
    assert client(cluster, "ada", at=at).exchange(f"SUB {inbox}.* 1\r\n") == DONE


def test_an_inbox_is_free_after_its_last_subscription(cluster):
    inbox = f"_INBOX.{secret()}"
    ada, eve = client(cluster, "ada"), client(cluster, "eve")
    assert ada.exchange(f"SUB {inbox} 1\r\nSUB {inbox}.* 2\r\nUNSUB 1\r\n") == DONE
    assert REFUSED in eve.exchange(f"SUB {inbox} 1\r\n")
    assert ada.exchange("UNSUB 2\r\n") == DONE and eve.exchange(f"SUB {inbox} 1\r\n") == DONE


def test_an_inbox_accepts_only_replies_from_callers_without_a_grant_for_it(cluster):
    inbox = f"_INBOX.{secret()}"
    ada = client(cluster, "ada")
    service = client(cluster, "service", "--can", "act agent service,read topic help")
    reader = client(cluster, "rita", "--role", "reader")
    assert service.exchange("SUB help 1\r\n") == DONE and reader.exchange("SUB help 1\r\n") == DONE
    assert ada.exchange(f"SUB {inbox}.* 1\r\n" + publish("help", reply=f"{inbox}.1")) == DONE
    assert REFUSED in reader.exchange(publish(f"{inbox}.1", "forged"))
    assert REFUSED in service.exchange(publish(f"{inbox}.2", "forged"))
    assert REFUSED not in service.exchange(publish(f"{inbox}.1", "reply"))
    received = ada.exchange("")
    assert b"reply" in received and b"forged" not in received


def test_the_node_responds_only_on_the_connection_of_the_request(cluster):
    ada, bystander = client(cluster, "ada"), client(cluster, "tom")
    assert bystander.exchange("SUB results 1\r\n") == DONE
    ada.send("SUB results 1\r\n" + publish("$HYPHA.api", json.dumps({"path": "/api/access/me"}), "results"))
    assert b'"ada"' in ada.until(b"}\r\n")
    assert bystander.exchange("") == DONE


@pytest.mark.parametrize("reply", ["$HYPHA.api", "$HYPHA.mail.bob", "agents.prompt.hypha.cluster.shell", "pay.orders", "hypha.audit"])
def test_a_reply_subject_does_not_borrow_the_rights_of_the_responder(cluster, reply):
    responder = Wire(cluster[0].nats, token(operator(cluster[0])))
    assert responder.exchange("SUB echo 1\r\n") == DONE
    eve = client(cluster, "eve", "--role", "agent", "--can", "not write topic pay.>")
    assert REFUSED in eve.exchange(publish("echo", reply=reply))
    assert responder.exchange("") == DONE


def test_clients_cannot_forge_the_messages_of_nodes(cluster):
    node, mark = cluster[0], secret()
    listener = Wire(node.nats, token(operator(node)))
    assert REFUSED not in listener.exchange("SUB hypha.context.vault 1\r\nSUB $HYPHA.mail.bob 2\r\nSUB $SRV.PING.x 3\r\nSUB last 4\r\n")
    eve = client(cluster, "eve")
    assert REFUSED in eve.exchange(publish("hypha.context.vault", mark, f"_INBOX.{secret()}"))
    headers = "NATS/1.0\r\nce-source: bob\r\n\r\n"
    eve.exchange(f"HPUB $SRV.PING.x {len(headers)} {len(headers) + len(mark)}\r\n{headers}{mark}\r\n")
    node.emit({"topic": "$HYPHA.mail.bob", "type": "t", "source": "eve", "data": mark})
    node.emit({"topic": "last", "type": "t", "source": "eve"})
    assert mark.encode() not in listener.until(b"HMSG last")


def test_a_wildcard_does_not_cover_denied_mail(cluster):
    eve = client(cluster, "eve", "--can", "act agent >,not act agent bob")
    for pattern in ("$HYPHA.mail.>", "$HYPHA.mail.*", "$HYPHA.mail.bob"):
        assert REFUSED in eve.exchange(f"SUB {pattern} 1\r\n"), pattern
    assert eve.exchange("SUB $HYPHA.mail.carl 1\r\n") == DONE


def test_joining_a_queue_needs_a_grant_for_the_group(cluster):
    assert REFUSED in client(cluster, "rita", "--role", "reader").exchange("SUB jobs workers 1\r\n")
    assert client(cluster, "ada").exchange("SUB jobs workers 1\r\n") == DONE


@pytest.mark.parametrize("at, queue", [(0, ""), (1, ""), (0, "q"), (1, "q")])
def test_subscribers_get_no_dead_letter_of_a_hidden_event(cluster, at, queue):
    topic, hidden, shown = secret(), secret(), secret()
    eve = client(cluster, "eve", "--role", "agent", "--can", "not read topic pay.>", at=at)
    assert eve.exchange(f"SUB {topic} {queue} 1\r\n") == DONE
    ada, inbox = client(cluster, "ada"), f"_INBOX.{secret()}"
    ada.exchange(f"SUB {inbox} 1\r\n")
    request_until_routed(ada, topic, inbox)
    bus_letter(cluster[0], "pay.a", hidden, topic)
    bus_letter(cluster[0], "open.a", shown, topic)
    assert hidden.encode() not in eve.until(shown.encode())


def test_a_task_for_a_worker_reaches_only_that_worker(cluster):
    node, mark = cluster[0], secret()
    eve = client(cluster, "eve", "--role", "agent", "--can", "not read task >")
    assert eve.exchange("SUB agents.prompt.> 1\r\n") == DONE
    worker = client(cluster, "coder.team.one")
    worker.exchange("SUB agents.prompt.coder.team.one agents 1\r\n" + publish("agents.hb.coder.team.one", "{}"))
    poll(lambda: node.get("/api/agents/coder.team.one").status_code == 200, 10, "the worker is registered")
    assert node.post("/api/tasks", {"description": mark, "created_by": "coder.team.one", "assigned_to": ["coder.team.one"]}).status_code == 201
    assert mark.encode() in worker.until(b"}\r\n")
    assert eve.exchange("") == DONE


def test_a_change_of_a_role_applies_to_an_open_connection(cluster):
    def set_grants(*grants: str):
        assert cluster[0].request("PUT", "/api/access/roles/changing", json={"grants": ["act agent own", *grants]}).ok

    set_grants("write topic changing")
    wire = Wire(cluster[0].nats, token(cluster.token("own", "--role", "changing")) | {"name": "label"})
    wire.exchange("")
    set_grants("write topic changing", "act agent label")
    assert wire.exchange(publish("changing")) == DONE
    set_grants("act agent label")
    assert REFUSED in wire.exchange(publish("changing"))
    set_grants("write topic changing", "act agent label")
    assert wire.exchange(publish("changing")) == DONE
    assert [it["source"] for it in cluster[0].get("/api/events/topic/changing").json()] == ["label"] * 2
