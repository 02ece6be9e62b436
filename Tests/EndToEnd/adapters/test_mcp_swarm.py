"""The MCP tools for signals, agents, chats and turns, through the unmodified `mcp` client, on three nodes with a key."""

import json
import re
import subprocess
import uuid
from dataclasses import dataclass

import pytest

from support import environments
from support.access import Guarded
from support.cluster import PROGRAMS, Node, clean_environment, poll
from support.mcp_calls import mcp
from support.scenario import unique

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
TRACEPARENT = f"00-{TRACE}-00f067aa0ba902b7-01"
# Claude Code refuses a result above 25,000 tokens.
MAXIMUM_RESULT_BYTES = 75_000


class Swarm:
    """The cluster, and a process of mcp_relay.py."""

    def __init__(self, cluster: Guarded, relay: subprocess.Popen):
        self.cluster, self.relay, self.node = cluster, relay, cluster[0]

    def agent(self, name: str, node: int = 0, can: str | None = None) -> "Agent":
        name = unique(name)
        return Agent(self, name, self.cluster[node], self.cluster.token(name, "--role", "agent", *(["--can", can] if can else [])))

    def run(self, *calls: dict) -> list[dict]:
        """Makes calls at once, and checks the rules for all results."""
        print(json.dumps(calls), file=self.relay.stdin, flush=True)
        results = json.loads(self.relay.stdout.readline())
        for result in results:
            assert len(json.dumps(result, ensure_ascii=False).encode()) < MAXIMUM_RESULT_BYTES
            assert not result["failed"] or not re.search(r"/api/|HTTP|Hypha-Clock", result["text"]), result["text"]
        return results


@dataclass
class Agent:
    swarm: Swarm
    name: str
    node: Node
    headers: dict[str, str]

    def at(self, node: int = 0, **headers: str) -> "Agent":
        return Agent(self.swarm, self.name, self.swarm.cluster[node], self.headers | headers)

    def call(self, tool: str, meta: dict | None = None, **arguments) -> dict:
        return {"url": self.node.url + "/mcp", "headers": self.headers, "tool": tool, "arguments": arguments, "meta": meta}

    def result(self, tool: str, **arguments) -> dict:
        return self.swarm.run(self.call(tool, **arguments))[0]

    def __call__(self, tool: str, **arguments) -> dict:
        result = self.result(tool, **arguments)
        assert not result["failed"], result["text"]
        return result["data"]

    def error(self, tool: str, **arguments) -> str:
        result = self.result(tool, **arguments)
        assert result["failed"], result["text"]
        return result["text"]

    def read(self, chat: str, **arguments) -> list[str]:
        return [message["text"] for message in self("chat_read", chat=chat, **arguments)["messages"]]

    def whole(self, excerpt: dict) -> str:
        return excerpt["text"] + (self.whole(self("read_more", cursor=excerpt["cursor"])) if "cursor" in excerpt else "")

    def items(self, tool: str, **arguments) -> list[dict]:
        page = self(tool, **arguments)
        return page["items"] + (self.items(tool, **arguments | {"cursor": page["cursor"]}) if "cursor" in page else [])


@pytest.fixture(scope="module")
def swarm(tmp_path_factory):
    command = [environments.require("newer"), "-P", PROGRAMS / "mcp_relay.py"]
    cluster = Guarded(tmp_path_factory.mktemp("swarm")).start()
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=clean_environment()) as relay:
        yield Swarm(cluster, relay)
        relay.kill()
    cluster.stop()


@pytest.fixture
def lab(swarm) -> tuple[str, Agent, Agent]:
    """A chat, its owner and another member. Both use the first node."""
    chat, ada, bob = unique("lab"), swarm.agent("ada"), swarm.agent("bob")
    assert ada("chat_join", chat=chat, create=True, topic="Dates") == {"chat_id": chat, "role": "owner"}
    assert bob("chat_join", chat=chat) == {"chat_id": chat, "role": "member"}
    return chat, ada, bob


# Signals


def test_agents_learn_from_each_other(swarm):
    scope, ada, bob = unique("dates"), swarm.agent("ada"), swarm.agent("bob", 1)
    swarm.run(*[ada.call("signal_report", scope=scope, pattern="parser", outcome=outcome) for outcome in (1, True)] * 15)
    swarm.run(*[ada.call("signal_report", scope=scope, pattern="regex", outcome=outcome) for outcome in (0, False)] * 15)
    poll(lambda: len(bob.node.get(f"/api/events/scope/{scope}").json()) == 60, 20, "the second node has all outcomes")
    assert {bob("signal_choose", scope=scope, patterns=["regex", "parser"])["pattern"] for _ in range(5)} == {"parser"}
    ranking = bob.items("signal_rank", scope=scope)
    assert [row["pattern"] for row in ranking] == ["parser", "regex"] and ranking == bob.node.get(f"/api/rankings/{scope}").json()
    assert [(row["pattern"], row["strength"] > 0.5) for row in bob.items("signal_list", scope=scope)] == [("parser", True)]


def test_a_score_is_a_reward_with_that_probability_and_a_retry_counts_once(swarm):
    scope, ada = unique("dates"), swarm.agent("ada")
    report = {"name": "signal_report", "arguments": {"scope": scope, "pattern": "model", "outcome": 0.8}}
    for number in list(range(50)) * 2:
        headers = ada.headers | {"Idempotency-Key": str(uuid.UUID(int=number, version=4))}
        assert not mcp(ada.node, "tools/call", report, headers).json()["result"]["isError"]
    events = ada.node.get(f"/api/events/scope/{scope}").json()
    assert len(events) == 50 and {event["payload"]["value"] for event in events} == {0.1}
    assert 32 <= sum(event["type"] == "reward" for event in events) <= 47


def test_events_have_a_trace_parents_and_a_payload(swarm):
    scope, ada = unique("dates"), swarm.agent("ada")
    proposal = ada("signal_propose", scope=scope, pattern="regex", trace="t1", payload={"why": "fast"})["id"]
    ada("signal_reward", scope=scope, parents=[proposal], value=0.5, trace="t1")
    ada("signal_penalize", scope=scope, pattern="regex", value=0.25, trace="t1")
    assert [(event["type"], event["trace_id"], event["agent_id"], event["payload"], event["signals"])
            for event in reversed(ada.node.get(f"/api/events/scope/{scope}").json())] == [
        ("proposal", "t1", ada.name, {"why": "fast", "pattern": "regex"}, ["regex"]),
        ("reward", "t1", ada.name, {"value": 0.5}, ["regex"]),
        ("penalty", "t1", ada.name, {"pattern": "regex", "value": 0.25}, ["regex"])]


def test_a_long_list_has_pages(swarm):
    scope, ada = unique("dates"), swarm.agent("ada")
    patterns = [f"{number:02}" + "x" * 1_000 for number in range(60)]
    swarm.run(*(ada.call("signal_reward", scope=scope, pattern=pattern) for pattern in patterns))
    for tool in ("signal_rank", "signal_list"):
        assert sorted(row["pattern"] for row in ada.items(tool, scope=scope)) == patterns


@pytest.mark.parametrize("place", ["header", "meta"])
def test_events_messages_and_tasks_keep_the_trace(swarm, lab, place):
    chat, ada, _ = lab
    ada, meta = (ada.at(traceparent=TRACEPARENT), None) if place == "header" else (ada, {"traceparent": TRACEPARENT})
    event = swarm.node.get("/api/events/" + ada("signal_report", meta=meta, scope=chat, pattern="regex", outcome=1)["id"]).json()
    assert (event["traceparent"], event["trace_id"]) == (TRACEPARENT, TRACE)
    ada("chat_say", meta=meta, chat=chat, content="hello")
    assert swarm.node.get(f"/api/chats/{chat}/messages").json()[0]["traceparent"] == TRACEPARENT
    ada("delegate", meta=meta, task="count", to=ada.name, wait_s=0)
    assert TRACE in swarm.node.post("/api/tasks/claim", {"agent_id": ada.name, "wait_ms": 10_000}).json()[0]["traceparent"]


# Agents


def test_every_registration_merges(swarm):
    ada, skill = swarm.agent("ada"), unique("dates")
    ada("agent_register", capabilities=[skill], resources=["gpu"], price=3, profile={"about": "me"})
    ada("agent_register", description="Reads dates", capabilities=[])
    ada("chat_join", chat=unique("lab"), create=True)
    ada("take_task", skill="review", wait_s=0)
    shown = ada("agent_show", agent_id=ada.name)
    manifest = json.loads(shown.pop("manifest")["text"])
    assert shown == {"agent_id": ada.name, "status": "active", "description": "Reads dates",
                     "capabilities": [skill, "review"], "resources": ["gpu"]}
    assert (manifest["price"], manifest["public_profile"]) == (3, {"about": "me"})
    assert ada("agent_register", description="New", replace=True)["capabilities"] == []


def test_take_task_keeps_a_manifest_that_it_cannot_read(swarm):
    ada = swarm.agent("ada", can="not read agent *")
    ada("agent_register", capabilities=["dates"], price=3)
    ada("take_task", wait_s=0)
    assert "read agent" in ada.error("take_task", skill="review", wait_s=0)
    manifest = swarm.node.get(f"/api/agents/{ada.name}").json()
    assert (manifest["capabilities"], manifest["price"]) == (["dates"], 3)


def test_agents_are_found_by_capability_resource_and_presence(swarm):
    skill, disk, ada, bob = unique("dates"), unique("disk"), swarm.agent("ada"), swarm.agent("bob")
    ada("agent_register", capabilities=[skill], resources=[disk], description="ü" * 40_000)
    bob("agent_register", capabilities=[skill], status="offline")

    def find(**conditions):
        return [row["agent_id"] for row in bob.items("agent_find", **conditions)]

    assert find(capability=skill) == find(resource=disk, presence="any") == [ada.name]
    assert find(capability=skill, presence="absent") == [bob.name]
    assert find(capability=skill, presence="any") == [ada.name, bob.name]
    shown = bob("agent_show", agent_id=ada.name)
    assert shown["shortened"] and json.loads(bob.whole(shown["manifest"]))["description"] == "ü" * 40_000


# Chats


def test_agents_create_one_chat_at_once(swarm):
    agents = [swarm.agent("agent", number % 3) for number in range(6)]
    for chat in (unique("lab") for _ in range(3)):
        results = swarm.run(*(agent.call("chat_join", chat=chat, create=True) for agent in agents))
        assert not any(result["failed"] for result in results), results
        assert sorted(result["data"]["role"] for result in results) == ["member"] * 5 + ["owner"]


def test_an_agent_takes_part_with_the_tools_alone(swarm, lab):
    chat, ada, bob = lab
    assert f"{chat}: Dates" in bob("overview", about=chat)["chats"]
    bob("send_message", to=f"chat:{chat}", text="Hello")
    ada("chat_say", chat=chat, content="Which login do you prefer?")
    inbox = bob.result("check_inbox")
    assert inbox["data"]["unread_chats"] == [chat] and "Call chat_read" in inbox["text"]
    assert f"{ada.name}: Which login do you prefer?" in bob.result("chat_read", chat=chat)["text"]
    assert bob.result("check_inbox")["text"] == "Nothing new." and bob.read(chat) == []
    assert ada.read(chat) == ["Hello"]
    assert bob.read(chat, last=5) == ["Hello", "Which login do you prefer?"]

    bob("agent_register", status="offline")
    assert ada.items("chat_members", chat=chat) == [
        {"agent_id": ada.name, "role": "owner", "present": True}, {"agent_id": bob.name, "role": "member", "present": False}]
    bob("chat_leave", chat=chat)
    assert [row["agent_id"] for row in ada.items("chat_members", chat=chat)] == [ada.name]


def test_reading_waits_for_a_message_of_another_agent(swarm, lab):
    chat, ada, bob = lab
    bob("chat_say", chat=chat, content="Anybody?")
    heard, _ = swarm.run(bob.call("chat_read", chat=chat, wait_s=30), ada.call("chat_say", chat=chat, content="Yes"))
    assert [message["text"] for message in heard["data"]["messages"]] == ["Yes"]


def test_a_cursor_continues_at_another_node_whatever_is_marked_as_read(swarm, lab):
    chat, ada, bob = lab
    ada("chat_say", chat=chat, content="one")
    cursor = bob("chat_read", chat=chat)["cursor"]
    second = ada("chat_say", chat=chat, content="two")["id"]
    ada("chat_say", chat=chat, content="three")
    assert bob("chat_mark_read", chat=chat, message=second) == {"unread": 1}
    assert bob("chat_mark_read", chat=chat) == {"unread": 0} and bob.read(chat) == []
    poll(lambda: (reply := swarm.cluster[2].get(f"/api/chats/{chat}/messages")).ok and len(reply.json()) == 3, 20, "all have arrived")
    assert bob.at(2).read(chat, cursor=cursor) == ["two", "three"]


@pytest.mark.soak
def test_a_cursor_gets_the_messages_that_a_heal_has_brought(hosts, make_cluster):
    """Over plain HTTP, because the relay runs outside this test's network."""
    cluster = make_cluster(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on).start(40)

    def call(agent: str, tool: str, **arguments) -> dict:
        params = {"name": tool, "arguments": {"chat": "lab"} | arguments}
        return mcp(cluster[2 if agent == "ada" else 0], "tools/call", params, {"Hypha-Agent": agent}).json()["result"]["structuredContent"]

    for agent in "bob", "ada":
        call(agent, "chat_join", create=True)
    hosts.cut(2)
    call("ada", "chat_say", content="older")
    call("bob", "chat_say", content="newer")
    cursor = call("bob", "chat_read")["cursor"]
    hosts.join(2)
    late = poll(lambda: call("bob", "chat_read", cursor=cursor)["messages"], 60, "the partition has healed")
    assert [message["text"] for message in late] == ["older"]


@pytest.mark.parametrize("start", ["unread", "cursor", "last"])
def test_long_messages_are_all_read(lab, start):
    chat, ada, bob = lab
    cursor = bob("chat_read", chat=chat)["cursor"]
    said = [f"{number} " + "ü" * size for number, size in enumerate([5, 7_000, 7_000, 7_000, 40_000, 5, 7_000])]
    for text in said:
        ada("chat_say", chat=chat, content=text)
    received, more = [], True
    while more:
        page = bob("chat_read", chat=chat, **{"unread": {}, "cursor": {"cursor": cursor}, "last": {"last": 20}}[start])
        received += [bob.whole(message) for message in page["messages"]]
        cursor, more = page["cursor"], page["more"]
    assert received == said


def test_private_messages_and_closed_chats(swarm):
    chat, (ada, bob, cy, eve) = unique("board"), (swarm.agent(name) for name in ("ada", "bob", "cy", "eve"))
    for member in bob, cy:
        member("agent_register")
    ada("chat_join", chat=chat, create=True, open=False, members=[bob.name, cy.name])
    ada("chat_say", chat=chat, content="x" * 40_000, to=bob.name, private=True)
    [message] = bob("chat_read", chat=chat)["messages"]
    assert (message["to"], message["private"]) == (bob.name, True) and cy.read(chat, last=5) == []
    assert ada.name in eve.error("chat_join", chat=chat, create=True)
    for stranger in cy, eve:
        assert "xxx" not in stranger.error("read_more", cursor=message["cursor"])


# Turns


def test_agents_take_turns_without_tokens(swarm, lab):
    chat, ada, bob = lab
    assert ada("chat_set_rules", chat=chat, required=True, slot_s=300, max_messages=9) == {
        "order": "fifo", "slot_s": 300, "max_messages": 9, "moderator": None, "required": True, "strict": False}
    rules = ada("chat_set_rules", chat=chat, remove=["max_messages"])
    assert (rules["max_messages"], rules["required"]) == (None, True)
    assert "chat_take_turn" in ada.error("chat_say", chat=chat, content="too early")
    assert ada("chat_take_turn", chat=chat)["granted"]
    waiting = bob("chat_take_turn", chat=chat, wait_s=0)
    assert (waiting["granted"], waiting["current_speaker"], waiting["position"]) == (False, ada.name, 1)
    assert "chat_take_turn" in bob.error("send_message", to=f"chat:{chat}", text="me too")
    ada("chat_say", chat=chat, content="first")
    taken, _ = swarm.run(bob.call("chat_take_turn", chat=chat), ada.call("chat_pass_turn", chat=chat))
    assert taken["data"]["granted"]
    bob("chat_say", chat=chat, content="second")
    assert "may not" in bob.error("chat_set_rules", chat=chat, required=False)
    assert ada("chat_end_turn", chat=chat)["current_speaker"] is None
    assert not bob("chat_pass_turn", chat=chat)["granted"]
    assert ada.read(chat, last=5) == ["first", "second"]


# Errors and grants


def test_errors_name_tools_and_no_requests(swarm, lab):
    chat, ada, _ = lab
    cy = swarm.agent("cy")
    assert "Call agent_register to see the chats" in cy.result("overview")["text"]
    assert "agent_register" in cy.error("chat_read", chat=chat)
    assert "agent_find" in ada.error("agent_show", agent_id="nobody")
    assert "chat_join with create" in cy.error("chat_join", chat="nowhere")
    for tool, arguments in [("chat_read", {}), ("chat_say", {"content": "hi"}), ("chat_take_turn", {})]:
        assert "call chat_join" in cy.error(tool, chat=chat, **arguments)
    ada("agent_register", status="offline")
    assert "agent_register" in ada.error("chat_take_turn", chat=chat)
    assert "unknown task nothing; check the id" in ada.error("delegate", task_id="nothing")
    assert "unknown task nothing; check the id" in ada.error("finish_task", task_id="nothing#1", result="done")
    assert "leave one of them out" in ada.error("chat_read", chat=chat, last=1, cursor="c")
    assert "create: must be true" in ada.error("chat_join", chat=chat, topic="Other")


def test_grants_apply(swarm, lab):
    chat, ada, _ = lab
    ada("signal_report", scope="secret", pattern="regex", outcome=1)
    eve = swarm.agent("eve", can=f"not read scope secret,not write scope secret,not read chat {chat},not write chat {chat}")
    for tool, arguments in [("signal_choose", {"patterns": ["a"]}), ("signal_rank", {}), ("signal_report", {"pattern": "a", "outcome": 1}),
                            ("signal_propose", {"pattern": "a"}), ("signal_reward", {}), ("signal_penalize", {})]:
        assert "scope secret" in eve.error(tool, scope="secret", **arguments), tool
    assert "secret" not in {row["scope"] for row in eve.items("signal_list")}
    for tool in "chat_join", "chat_read", "chat_members", "chat_mark_read", "chat_take_turn", "chat_pass_turn", "chat_end_turn":
        assert f"chat {chat}" in eve.error(tool, chat=chat), tool
    assert eve("overview", about=chat)["chats"] == []


def test_the_list_of_tools_stays_small(swarm):
    """A client sends these fields to its model with every request."""
    tools = mcp(swarm.node, "tools/list", {}, dict(swarm.node.session.headers)).json()["result"]["tools"]
    assert len(json.dumps([[tool["name"], tool["description"], tool["inputSchema"]] for tool in tools], separators=(",", ":"))) < 16_000
