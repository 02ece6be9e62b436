"""The MCP and A2A adapters allow no more than the API does: no header, method or name bypasses its checks."""

import json

import pytest
import requests

from support.access import DENIED, SECRET, Guarded, plant
from support.mcp_calls import mcp, rpc


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    cluster = Guarded(tmp_path_factory.mktemp("doors")).start()
    yield cluster
    cluster.stop()


def test_adapters_require_a_token(guarded):
    for path, method in [("/mcp", "tools/list"), ("/a2a", "SendMessage"), ("/a2a/secret-agent", "GetTask")]:
        for headers in ({}, {"Authorization": "Bearer hypha_nonsense"}, {"Hypha-Agent": "ada"}):
            reply = rpc(guarded[0], path, method, {}, headers)
            assert reply.status_code == 401 and "Bearer" in reply.headers["WWW-Authenticate"], (path, headers, reply.text)
    # MCP clients discover the accepted token issuers here (RFC 9728).
    shown = requests.get(guarded[0].url + "/.well-known/oauth-protected-resource/mcp", timeout=5)
    assert shown.json()["resource"] == guarded[0].url + "/mcp"


def test_a_denial_holds_for_mcp_and_a2a(guarded):
    names = plant(guarded)
    eve = guarded.token("eve", "--role", "agent", "--can", DENIED)
    guarded[1].request("PUT", "/api/agents/eve", json={}, headers=eve)
    operator = dict(guarded[0].session.headers)
    tools = [("overview", {}), ("overview", {"about": "secret-agent"}), ("recall", {"query": "k", "space": "secret"}),
             ("recall", {"query": SECRET, "space": "secret"}), ("take_task", {"wait_s": 0}), ("check_inbox", {"wait_s": 0}),
             ("delegate", {"task": "x", "task_id": names["task"], "wait_s": 0})]
    uris = ["context://secret", "task://secret-task", "trace://secret-trace", "signals://secret.a", "signals://all",
            "agents://all", "tasks://open", f"chat://{names['chat']}"]
    asked = [("tools/call", {"name": name, "arguments": arguments}) for name, arguments in tools]
    asked += [("resources/read", {"uri": uri}) for uri in uris]
    seen = 0
    for method, params in asked:
        text = mcp(guarded[1], method, params, eve).text
        assert SECRET not in text and (method == "resources/read" or "secret-friend" not in text), (params, text)
        # As a control, the operator must find the secret through the same requests.
        if method == "resources/read":
            seen += SECRET in mcp(guarded[1], method, params, operator).text
    assert seen >= 5, seen
    for method, params in [("GetTask", {"id": names["task"]}), ("CancelTask", {"id": names["task"]}),
                           ("SubscribeToTask", {"id": names["task"]})]:
        text = rpc(guarded[2], "/a2a/secret-agent", method, params, eve | {"A2A-Version": "1.0"}).text
        assert SECRET not in text and "error" in text, (method, text)
    assert guarded[0].get(f"/api/tasks/{names['task']}").json()["status"] == "open"


def test_a_caller_cannot_act_as_another_agent(guarded):
    guarded[0].request("PUT", "/api/agents/ada", json={})
    eve = guarded.token("eva", "--role", "agent")
    say = {"name": "send_message", "arguments": {"to": "ada", "text": "hi"}}
    for query, headers in [("?agent=ada", {}), ("", {"Hypha-Agent": "ada"})]:
        reply = mcp(guarded[0], "tools/call", say, eve | headers, query)
        assert "lacks the grant `act agent ada`" in reply.text, reply.text
    assert guarded[0].post("/api/bus/mailbox/ada/take", None).json() == []


def test_foreign_origins_and_host_names_are_refused(one):
    """DNS rebinding lets a web page reach a node on the loopback (MCP specification, Transports, Security Warning)."""
    def tools(headers):
        return mcp(one, "tools/call", {"name": "remember", "arguments": {"key": "evil", "value": "1"}}, headers)
    for headers in ({"Origin": "https://evil.example"}, {"Origin": "null"}, {"Host": "evil.example"},
                    {"Host": "evil.example", "Origin": "http://evil.example"}):
        for reply in (tools(headers), rpc(one, "/a2a", "SendMessage", {}, headers)):
            assert reply.status_code in (403, 421), (headers, reply.status_code, reply.text)
    assert one.get("/api/context/global/evil").status_code == 404
    assert tools({"Origin": one.url}).status_code == 200
    assert one.get("/api/context/global/evil").json()["value"] == "1"
    # Headers that contradict the body could be used to bypass a proxy.
    reply = mcp(one, "tools/call", {"name": "overview", "arguments": {}}, {"Mcp-Name": "recall"})
    assert json.loads(reply.text)["error"]["code"] == -32_020 and reply.status_code == 400
