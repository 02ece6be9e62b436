"""Cases for connections, their buffers, rates and waiting requests."""

import itertools
import select
import time

from support.clocks import token
from support.cluster import poll
from support.exhaustion.table import Section, move
from support.probes.agents import PROCESSOR, chat, chat_message, join
from support.probes.events import mail
from support.probes.inputs import GET, KIB, MIB, POST, PUT, bus, introduce, publish
from support.probes.models import occupy, prompt
from support.probes.peers import conditional_write
from support.probes.target import PATIENCE_S, SMALL_BUFFER
from support.rawsocket import BINARY, CLOSE, TEXT, Response, WebSocketWire, request
from support.stub_gateway import announcement


def connect(c, **options):
    c.wires.append(c.t.connect(**options))
    return c.wires[-1]


def close_all(c):
    while c.wires:
        c.wires.pop().socket.close()


def answered(wires: list) -> list:
    poller = select.poll()
    for wire in wires:
        poller.register(wire.socket, select.POLLIN)
    ready = dict(poller.poll(0))
    return [wire for wire in wires if wire.socket.fileno() in ready]


def as_operator(prepare):
    def once(c):
        if c.name == "operator":
            prepare(c.t)

    return once


def upload(c, _):
    """The first caller announces 31 MiB, and the others 9 MiB, which is more than is left."""
    headers = ("Content-Type: application/json", f"Content-Length: {(31 if c.name == 'first' else 9) * MIB}")
    wire = connect(c).send(c.signed(request("POST", "/v1/chat/completions", headers=(*headers, "Expect: 100-continue"))))
    c.t.require(wire.response(), 100)
    return wire.response() if wire.buffer or answered([wire]) else Response(200)


def store_events(t):
    t.fill(15, lambda _: publish(bus("x" * 1_000_000)))


def leave_unread(c, _):
    """A client whose connection is closed gets no error, so the result comes from the metrics."""
    before = c.t.metric("client_evictions_total")
    while True:
        wire = connect(c, receive_buffer=SMALL_BUFFER if c.name == "first" else None).send(c.signed(GET("/api/events/topic/probe")))
        if (response := wire.response(head=c.name == "first")).status != 429:
            break
        time.sleep(int(response.headers["retry-after"]))
    return Response(503, body=b"closed") if c.name == "first" and c.t.metric("client_evictions_total") > before else response


def limit_rate(c):
    c.t.send(PUT("/api/access/roles/slow", {"grants": ["read topic >"], "limits": {"requests": 16, "within_ms": 3_000}}))
    if c.token:
        c.token = c.t.send(POST("/api/access/tokens", {"subject": c.name, "roles": ["slow"]}))["token"]


def open_connection(c, _):
    return c.t.exchange(c.signed(GET("/api/events")), connect(c))


def compute(c, _):
    """Until it slows down, the first caller sends expensive requests. The node needs a core of its own to reach the limit."""
    data = c.signed(POST("/api/logs", {"level": "info", "message": "x", "metadata": {"a": ["É "] * 20_000}}))
    if c.name != "first" or c.place != "shared":
        return c.t.exchange(data)
    wires = [connect(c) for _ in range(8)]

    def refusals():
        for wire in wires:
            wire.send(data)
        return [response for wire in wires if (response := wire.response()).status >= 300]

    return poll(refusals, PATIENCE_S, "a request is refused", every=0)[0]


case = Section("Requests and connections")
case("connections", "connections", node={"open_files": 256}, share=range(150, 177), status=503,
     take=open_connection, says="close some connections", back=close_all)
case("client_input_bytes", "unfinished bodies and messages of all clients", share=4, status=503,
     take=upload, says="close its other uploads", back=close_all)
case("client_output_bytes", "unread responses and events of all clients", share=2, status=503, prepare=as_operator(store_events),
     take=lambda c, n: max((leave_unread(c, n) for _ in range(4 if c.name == "first" else 1)), key=lambda response: response.status),
     says="closed", back=close_all, slow=True)
case("rate", "requests of one caller", status=429, prepare=limit_rate,
     take=lambda c, _: c.t.exchange(c.signed(GET("/api/events"))), says="retry in", back=lambda _: None)
case("processor_time", "processor time of one caller; of one tenant", flags=("--log-bytes", "16MiB"), share=0, status=429, slow=True,
     alone=True, take=compute, says="processor time at this node; retry in", back=move)
case.exempt("Each connection has its own, and it ends with the connection.", "a connection without a valid credential")
case.exempt("The caller is not known yet, so the limit is shared by host. See access/test_tls.py.",
            "TLS handshakes in progress; clients that wait for one")


def waits(share: int, gauge: str, build, at_once: int | None = None) -> dict:
    """The fields of a case in which requests wait. The first caller takes its `share` in units of `at_once`, by default in one."""
    at_once = at_once or share

    def take(c, number):
        count = at_once if c.name == "first" and number * at_once < share else 1
        wanted, data = c.t.metric(gauge) + count, c.signed(build(c))
        wires = [connect(c).send(data) for _ in range(count)]

        def result():
            for wire in answered(wires):
                if (response := wire.response()).status != 429:
                    assert response.status >= 400, f"the request did not wait: {response}"
                    return response
                wire.send(data)
            return c.t.metric(gauge) == wanted and Response(200)

        return poll(result, PATIENCE_S, "the requests wait or are refused", every=0.05 if count < 1_000 else 1)

    def back(c):
        close_all(c)
        c.t.await_metric(gauge, 2)

    return {"take": take, "back": back, "share": share // at_once, "status": 503, "says": "retry"}


def freeze_peer(t):
    t.cleanup.enter_context(t.frozen_peer())


def find_remote_place(c, use):
    """Sets the caller's place to one that the peer coordinates. The first caller is prepared last."""
    before, places = c.t.metric("forwards_total"), map(c.item, itertools.count())

    def is_forwarded() -> bool:
        c.place = next(places)
        use()
        return c.t.metric("forwards_total") > before

    # A peer coordinates nothing until gossip has reported that it is ready.
    poll(is_forwarded, PATIENCE_S, "the peer coordinates a key", every=0.02)
    if c.name == "first":
        freeze_peer(c.t)


def find_remote_key(c):
    find_remote_place(c, lambda: c.t.send(conditional_write(c.place)))


def take_mail(c) -> bytes:
    return POST(f"/api/bus/mailbox/{c.place}/take", by=c.place)


def find_remote_mailbox(c):
    def use():
        c.t.send(mail(c.place))
        c.must(take_mail(c))

    find_remote_place(c, use)


def join_processed_chat(c):
    creation = chat(by=c.name, processor={"topic": "probe", "timeout_ms": 60_000})
    c.must(introduce(c.name), creation if c.name == "operator" else join(c.name))


LARGE = "x" * 512 * KIB
# These cases have to finish before the failure detector gives up on the frozen peer, which ends the waits.
WITH_PEER = {"node": {"peer": True}, "flags": ("--ack-timeout", "60s"), "slow": True, "alone": True}

case = Section("Waits for other nodes")
case("clock_waits", "requests that wait for their `Hypha-Clock`", flags=("--clock-wait", "60s"),
     **waits(32, "clock_waiting", lambda c: POST("/api/events", bus(LARGE), headers=(f"Hypha-Clock: {token(('ab' * 8, 1))}",))))
case("ack_waits", "writes that wait for copies on other nodes", prepare=as_operator(freeze_peer), **WITH_PEER,
     **waits(2_048, "ack_waiting", lambda c: POST("/api/events?ack=mem:2", bus(source=c.name))))
case("coordinator_waits", "requests that wait for a coordinator", prepare=find_remote_key, **WITH_PEER,
     **waits(20, "forwards_waiting", lambda c: PUT(f"/api/context/n/{c.place}", {"value": "x" * 490_000}, headers=("If-None-Match: *",))))

case = Section("Messages and requests")
case("reply_waits", "requests that wait for a reply", slow=True,
     **waits(5_000, 'requests_waiting{route="request"}', lambda c: POST("/api/request?timeout_ms=600000", bus(source=c.name))))
case("take_waits", "take requests waiting for another node", prepare=find_remote_mailbox, **WITH_PEER,
     **waits(2_048, "forwards_waiting", take_mail))

Section("Tasks")("work_waits", "requests that wait for work or the end of an execution, at one node", slow=True,
                 **waits(5_000, 'requests_waiting{route="tasks"}', lambda c: POST("/api/tasks/claim", {"wait_ms": 600_000}, by=c.name), 250))
Section("Chats and turns")("chat_processing", PROCESSOR, prepare=join_processed_chat,
                           **waits(32, "chat_processing", lambda c: chat_message(LARGE, by=c.name)))
Section("Accounts and votes").exempt("They end after 1.5 s, so only a fast machine fills a share. `reply_waits` tests the same pool.",
                                     "requests that wait for credits of other nodes")
Section("Log and replication").exempt("No caller can start or prolong a merge. PostponedInputsTests shows that the largest gives way.",
                                      "inputs of clients that wait for a merge")


def connect_gateway(c, number):
    wire = c.t.own(WebSocketWire(c.t.node.host, c.t.node.http, f"/ws?apiKey={c.token}" if c.token else "/ws"))
    c.wires.append(wire.frame(BINARY, announcement("m", name=c.item(number))))
    while (frame := wire.next_frame())[0] == TEXT:
        pass
    return Response(503, body=frame[1][2:]) if frame[0] == CLOSE else Response(200)


case = Section("Models and programs")
case("model_calls", "open [model calls](../guides/models.md) at one node", prepare=as_operator(occupy), slow=True,
     **waits(5_000, "model_calls_open", lambda _: POST("/v1/chat/completions", prompt()), at_once=250))
case("model_call_bytes", "bodies of open model calls, at one node or at one gateway's own endpoint", prepare=as_operator(occupy), slow=True,
     **waits(8, "model_calls_open", lambda _: POST("/v1/chat/completions", prompt(user="x" * 16 * MIB)), at_once=1))
case("gateways", "gateways at one node; models that one announces", grants=("read cluster gateway", "write cluster gateway"),
     share=128, status=503, take=connect_gateway, says="stop one of them", back=close_all)


def subscribe(count: int, line):
    """Each unit is a connection with `count` subscriptions. One that the caller's rate limit closes is opened again."""
    def take(c, number):
        text = "".join(line(c.item(number), sid) + f" {sid}\r\n" for sid in range(count))
        for _ in range(PATIENCE_S):
            c.wires.append(c.t.nats(auth_token=c.token or ""))
            if (output := c.wires[-1].exchange(text)).endswith(b"PONG\r\n"):
                return Response(503, body=output[:200]) if b"-ERR" in output else Response(200)
            time.sleep(1)
        raise AssertionError(output)

    return {"take": take, "status": 503, "says": "maximum subscriptions exceeded", "back": close_all}


case = Section("NATS clients")
case("nats_queues", "different pairs of subject and queue at one node", **subscribe(128, lambda item, sid: f"SUB {item}.{sid} q"))
case("nats_subjects", "different subjects of one node's clients", slow=True, **subscribe(2_048, lambda item, sid: f"SUB {item}.{sid}"))
case("nats_subscriptions", "subscriptions of all clients of one node", share=125, slow=True, **subscribe(2_000, lambda _, sid: f"SUB s.{sid}"))
