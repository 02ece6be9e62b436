"""An MCP client that is cancelled or ends loses no message and takes no task. See docs/guides/mcp.md#receive-messages."""

import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests

from support.clocks import pass_skew
from support.cluster import clean_environment, hypha_binary, poll
from support.scenario import unique
from support.world import call


def tool(name: str, id: int = 1, **arguments) -> dict:
    return {"jsonrpc": "2.0", "id": id, "method": "tools/call", "params": {"name": name, "arguments": arguments}}


def cancellation(id: int) -> dict:
    return {"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": id}}


def texts(response: dict) -> list[str]:
    return [message["text"] for message in response["result"]["structuredContent"]["messages"]]


class Desk:
    """An agent, and one of its clients over HTTP."""

    def __init__(self, node, name: str | None = None):
        self.node, self.name, self.headers = node, name or unique("desk"), {}

    def post(self, message: dict) -> requests.Response:
        return self.node.request("POST", f"/mcp?agent={self.name}", json=message, headers=self.headers, timeout=60)

    def use(self, name: str, id: int = 1, **arguments) -> dict:
        return self.post(tool(name, id, **arguments)).json()

    def with_session(self) -> "Desk":
        client = Desk(self.node, self.name)
        response = client.post({"jsonrpc": "2.0", "id": 0, "method": "initialize", "params": {}})
        client.headers = {"Mcp-Session-Id": response.headers["Mcp-Session-Id"]}
        return client

    def send(self, text: str):
        call(self.node, "POST", "/api/bus/messages", {"sender": "ada", "receiver": self.name, "message_type": "query", "content": text})

    def counts(self) -> tuple[int, int]:
        counts = call(self.node, "GET", f"/api/bus/count?agent_id={self.name}")
        return counts["count"], counts.get("leased", 0)

    def is_waiting_for_task(self) -> bool:
        return self.name in self.node.get("/api/presence").text

    def assert_takes_no_task(self):
        poll(lambda: not self.is_waiting_for_task(), 20, "the wait has ended")
        id = call(self.node, "POST", "/api/tasks", {"created_by": "ada", "description": "x", "assigned_to": [self.name]})["id"]
        assert self.use("take_task", 9, wait_s=20)["result"]["structuredContent"]["task_id"].startswith(id)

    def proxy(self) -> subprocess.Popen:
        return subprocess.Popen([hypha_binary(), "mcp", "--agent", self.name, "--node", self.node.url], env=clean_environment(),
                                stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def exchange(proxy: subprocess.Popen, *messages: dict) -> dict:
    print(*map(json.dumps, messages), sep="\n", file=proxy.stdin, flush=True)
    return json.loads(proxy.stdout.readline())


def test_only_a_clients_own_next_call_or_end_acknowledges_its_messages(one):
    desk = Desk(one)
    first, second = desk.with_session(), desk.with_session()
    for client in desk, first:
        desk.send("one")
        assert texts(client.use("check_inbox")) == ["one"]
        assert texts(second.use("check_inbox")) == [] and desk.counts() == (0, 1)
        assert texts(client.use("check_inbox")) == [] and desk.counts() == (0, 0)
    desk.send("two")
    assert texts(first.use("check_inbox")) == ["two"]
    assert one.request("DELETE", f"/mcp?agent={desk.name}", headers=first.headers).status_code == 204
    assert desk.counts() == (0, 0)


def test_a_cancellation_that_crosses_the_response_returns_its_messages(one):
    desk = Desk(one).with_session()
    desk.send("one")
    desk.use("check_inbox", 5)
    assert desk.post(cancellation(4)).status_code == 202 and desk.counts() == (0, 1)
    desk.post(cancellation(5))
    assert texts(desk.use("check_inbox", 6)) == ["one"]


def test_a_cancelled_call_takes_no_task(one):
    desk = Desk(one)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(desk.use, "take_task", 7, wait_s=50)
        poll(desk.is_waiting_for_task, 20, "it waits")
        desk.post(cancellation(7))
        assert waiting.result()["error"]["code"] == -32_800
    desk.assert_takes_no_task()


def test_the_command_takes_no_task_for_a_client_that_has_left(one):
    desk = Desk(one)
    with desk.proxy() as proxy:
        print(json.dumps(tool("take_task", wait_s=600)), file=proxy.stdin, flush=True)
        poll(desk.is_waiting_for_task, 20, "it waits")
        # An input that ends at once is that of a script, which awaits its responses.
        time.sleep(0.5)
        proxy.stdin.close()
        desk.assert_takes_no_task()
        assert proxy.stdout.read() == ""


@pytest.mark.parametrize("crashes", [False, True])
def test_the_command_acknowledges_messages_unless_its_client_crashes(one, crashes):
    desk = Desk(one)
    desk.send("one")
    with desk.proxy() as proxy:
        assert texts(exchange(proxy, tool("check_inbox", 1))) == ["one"]
        assert texts(exchange(proxy, cancellation(1), tool("check_inbox", 2))) == ["one"]
        if crashes:
            proxy.stdout.close()
        proxy.stdin.close()
        proxy.wait(30)
    assert desk.counts() == (0, 1 if crashes else 0)


def test_the_inbox_reports_dropped_messages_once(make_cluster):
    desk = Desk(make_cluster(1, extra=("--mailbox-size", "10")).start()[0])
    desk.use("check_inbox")
    for number in range(11):
        Desk(desk.node).use("send_message", to="everybody", text=str(number))
    result = desk.use("check_inbox")["result"]
    assert result["structuredContent"]["dropped"] == 1 and "were dropped" in result["content"][0]["text"]
    assert "dropped" not in desk.use("check_inbox")["result"]["structuredContent"]


def test_a_reader_without_a_cursor_gets_the_messages_that_a_heal_has_brought(hosts, make_cluster):
    cluster = make_cluster(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on).start(40)
    ada, bob, cy = Desk(cluster[0], "ada"), Desk(cluster[0], "bob"), Desk(cluster[2], "cy")

    def unread(name: str) -> int:
        return call(cluster[0], "GET", f"/api/agents/{name}/unread")["unread"]

    for member in ada, bob, Desk(cluster[0], "cy"), Desk(cluster[0], "dan"):
        member.use("chat_join", chat="lab", create=True)
    poll(lambda: "dan" in cluster[2].get("/api/chats/lab/members").text, 20, "all have joined")
    hosts.cut(2)
    for text in "older", "old":
        cy.use("chat_say", chat="lab", content=text)
    pass_skew()
    newer = bob.use("chat_say", chat="lab", content="newer")["result"]["structuredContent"]["id"]
    assert texts(ada.use("chat_read", chat="lab")) == ["newer"]
    call(cluster[0], "POST", f"/api/chats/lab/messages/{newer}/read", {}, "dan")
    hosts.join(2)

    poll(lambda: unread("ada") == unread("dan") == 2, 60, "the late messages count as unread")
    bob.use("chat_say", chat="lab", content="newest")
    assert [texts(ada.use("chat_read", chat="lab")) for _ in range(3)] == [["older", "old"], ["newest"], []]
    assert unread("ada") == 0

    page = call(cluster[0], "GET", "/api/chats/lab/feed?unread=true", agent="dan")
    rest = call(cluster[0], "GET", f"/api/chats/lab/feed?cursor={page['cursor']}", agent="dan")
    assert [message["content"] for message in page["messages"] + rest["messages"]] == ["older", "old", "newest"]
    marks = [call(cluster[0], "POST", f"/api/chats/lab/messages/{id}/read", {}, "dan") for id in (page["messages"][0]["id"], newer)]
    assert [mark["unread"] for mark in marks] == [2, 1]
