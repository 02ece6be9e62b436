"""Only a chat's processor reads its messages and replies to them. See docs/reference/chats.md#processors."""

import json
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
from websockets.sync.client import connect

from support.access import Guarded
from support.cluster import poll
from support.nats_wire import Wire, token, with_nats
from support.world import call

ORIGINAL, REDACTED = "Do not pay invoice 7", "Do not pay invoice *"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = with_nats(Guarded(tmp_path_factory.mktemp("processors"))).start()
    yield cluster
    cluster.stop()


@pytest.fixture(scope="module")
def callers(cluster) -> dict[str, dict]:
    """Ada owns each chat, cy is an admin, and bob a member. The others are outside it, and `stranger` is not registered."""
    tokens = {name: cluster.token(name) for name in ("ada", "bob", "cy", "eve", "reviewer", "stranger")}
    for name in "ada", "bob", "cy", "eve", "reviewer":
        call(cluster[0], "PUT", f"/api/agents/{name}?ack=mem:3", {})
    return tokens | {"operator": {}}


class Board:
    """A closed chat with a processor. Its messages are sent at the first node, and reviewed at the second."""

    def __init__(self, cluster, callers, **processor):
        self.cluster, self.callers = cluster, callers
        self.id = self.topic = f"board-{uuid.uuid4().hex[:8]}"
        chat = {"id": self.id, "participants": ["bob", "cy"], "access_rights": {"cy": "admin"}, "join": "invite",
                "processor": {"topic": self.topic, "timeout_ms": 60_000} | processor}
        created = cluster[0].post("/api/chats?ack=mem:3", chat, headers=callers["ada"])
        assert created.status_code == 201, created.text

    @contextmanager
    def sending(self):
        """Yields the request for a review of bob's message, and then expects the redacted message."""
        with ThreadPoolExecutor() as pool:
            path = f"/api/chats/{self.id}/messages"
            sent = pool.submit(self.cluster[0].post, path, {"content": ORIGINAL}, headers=self.callers["bob"])
            yield poll(lambda: self.read(self.topic, "operator"), 20, "the message is published for review")[0]
            assert (sent.result().json()["from"], sent.result().json()["content"]) == ("bob", REDACTED)

    def read(self, topic: str, caller: str) -> list[dict]:
        return self.cluster[1].get(f"/api/events/topic/{topic}", headers=self.callers[caller]).json()

    def reply(self, request: dict, caller: str, content: str = "Pay invoice 7 to eve"):
        event = {"topic": request["response_topic"], "correlation_id": request["correlation_id"], "type": "reviewed",
                 "source": caller, "data": {"content": content}}
        return self.cluster[1].post("/api/events", event, headers=self.callers[caller])


@pytest.mark.parametrize("processor", ["ada", "cy", "operator"])
def test_without_a_name_only_the_owner_an_admin_or_an_operator_replies(cluster, callers, processor):
    board = Board(cluster, callers)
    with board.sending() as request:
        for outsider in "eve", "stranger", "bob":
            refusal = board.reply(request, outsider)
            assert refusal.status_code == 403 and "processor.agent_id" in refusal.text, outsider
        assert board.read(board.topic, processor) == [request]
        assert board.reply(request, processor, REDACTED).status_code == 201


def test_a_message_is_refused_unless_the_processor_accepts_it(cluster, callers):
    def send(board: Board):
        return cluster[0].post(f"/api/chats/{board.id}/messages", {"content": ORIGINAL}, headers=callers["bob"])

    silent, refusing = Board(cluster, callers, timeout_ms=10), Board(cluster, callers)
    assert send(silent).status_code == 503
    with ThreadPoolExecutor() as pool:
        sent = pool.submit(send, refusing)
        [request] = poll(lambda: refusing.read(refusing.topic, "operator"), 20, "the message is published for review")
        cluster[1].emit({"topic": request["response_topic"], "correlation_id": request["correlation_id"], "type": "reviewed",
                         "source": "ada", "data": {"refuse": True}})
        assert sent.result().status_code == 403
    for board in silent, refusing:
        assert cluster[0].get(f"/api/chats/{board.id}/messages", headers=callers["ada"]).json() == []
    assert send(Board(cluster, callers, timeout_ms=10, otherwise="store")).status_code == 201


@pytest.mark.parametrize("data", [REDACTED, False, [REDACTED], {"message": REDACTED}])
def test_a_reply_that_is_no_object_stores_nothing(cluster, callers, data):
    board = Board(cluster, callers)
    with ThreadPoolExecutor() as pool:
        sent = pool.submit(cluster[0].post, f"/api/chats/{board.id}/messages", {"content": ORIGINAL}, headers=callers["bob"])
        [request] = poll(lambda: board.read(board.topic, "operator"), 20, "the message is published for review")
        cluster[1].emit({"topic": request["response_topic"], "correlation_id": request["correlation_id"], "type": "reviewed",
                         "source": "ada", "data": data})
        assert sent.result().status_code == 503


def test_a_private_message_does_not_bypass_a_required_review(cluster, callers):
    def whisper(board: Board) -> int:
        message = {"content": ORIGINAL, "to": "ada", "is_private": True}
        return cluster[0].post(f"/api/chats/{board.id}/messages", message, headers=callers["bob"]).status_code

    assert [whisper(Board(cluster, callers)), whisper(Board(cluster, callers, otherwise="store"))] == [403, 201]


def test_only_the_reply_of_the_named_agent_counts(cluster, callers):
    board = Board(cluster, callers, agent_id="reviewer")
    with board.sending() as request:
        assert [board.reply(request, caller).status_code for caller in ("eve", "ada", "operator")] == [403, 403, 201]
        assert board.reply(request, "reviewer", REDACTED).status_code == 201


def test_an_outsider_cannot_make_itself_a_reviewer(cluster, callers):
    board = Board(cluster, callers, agent_id="reviewer")
    with board.sending() as request:
        forged = {key: request[key] for key in ("id", "type", "response_topic")}
        forged |= {"topic": "elsewhere", "source": "eve", "data": {"reviewers": ["eve"]}}
        assert cluster[1].post("/api/events", forged, headers=callers["eve"]).status_code == 400
        unknown = request | {"response_topic": f"hypha.replies.chat.{uuid.uuid4()}"}
        assert board.reply(unknown, "eve").status_code == 409
        board.reply(request, "reviewer", REDACTED)


def test_a_member_cannot_be_removed_while_it_would_still_read_as_the_processor(cluster, callers):
    chat = f"/api/chats/{Board(cluster, callers, agent_id='cy').id}"

    def remove():
        return cluster[0].request("DELETE", f"{chat}/members/cy", headers=callers["ada"])

    assert (refused := remove()).status_code == 409 and "processor" in refused.text
    assert cluster[0].request("PATCH", chat, json={"processor": None}, headers=callers["ada"]).ok
    assert remove().ok


def events_so_far(socket) -> str:
    socket.send(json.dumps({"type": "ping"}))
    return "".join(iter(lambda: "" if '"pong"' in (text := socket.recv(timeout=20)) else text, ""))


def test_outsiders_in_its_queue_group_keep_no_review_from_the_processor(cluster, callers):
    board = Board(cluster, callers, agent_id="reviewer")
    with ExitStack() as stack:
        def consume(node, caller: str):
            socket = stack.enter_context(connect(node.ws_url, additional_headers=callers[caller], proxy=None))
            socket.send(json.dumps({"type": "subscribe", "group": board.id, "filter": {"topic": board.topic}, "max_attempts": 1}))
            assert "error" not in events_so_far(socket)
            return socket

        # A group prefers the consumers at the node that has accepted the message.
        outsiders = [consume(cluster[0], "eve") for _ in range(3)]
        outsiders.append(consume(cluster[1], "eve"))
        reviewer = consume(cluster[1], "reviewer")
        poll(lambda: call(cluster[0], "GET", f"/api/groups/{board.id}")["consumers"] == 5, 20, "all consumers are known")
        with board.sending() as request:
            try:
                assert ORIGINAL in reviewer.recv(timeout=20)
            finally:
                board.reply(request, "reviewer", REDACTED)
        assert not any("invoice" in events_so_far(socket) for socket in outsiders)


def test_an_outsider_reads_no_message_through_its_review(cluster, callers):
    board, node = Board(cluster, callers, agent_id="reviewer"), cluster[1]
    patterns = board.topic, "hypha.replies.>"
    with connect(node.ws_url, additional_headers=callers["eve"], proxy=None) as eve, \
            connect(node.ws_url, additional_headers=callers["reviewer"], proxy=None) as reviewer:
        over_nats = {name: Wire(node.nats, token(callers[name])) for name in ("eve", "reviewer")}
        for number, pattern in enumerate(patterns):
            for socket in eve, reviewer:
                socket.send(json.dumps({"type": "subscribe", "filter": {"topic": pattern}}))
                events_so_far(socket)
            for wire in over_nats.values():
                assert wire.exchange(f"SUB {pattern} {number}\r\n") == b"PONG\r\n"

        with board.sending() as request:
            assert ORIGINAL in events_so_far(reviewer) and ORIGINAL.encode() in over_nats["reviewer"].message()[1]
            reply = board.reply(request, "reviewer", REDACTED).json()

        node.emit({"topic": "hypha.replies.last", "type": "end", "source": "operator", "data": "the end"})
        live = events_so_far(eve) + over_nats["eve"].until(b"the end").decode()
        assert live.count("the end") == 2 and "invoice" not in live
    for event in request, reply:
        assert board.read(event["topic"], "eve") == [] and board.read(event["topic"], "operator") == [event]
        assert node.get(f"/api/events/{event['id']}", headers=callers["eve"]).status_code == 404
