"""Probes for agents, chats, turns, accounts and votes."""

from support.cluster import poll
from support.probes.inputs import ALL, DAY, DELETE, GET, HOUR, KIB, PATCH, POST, PUT, WEEK, fields, introduce, name, names, numbers
from support.probes.table import Section
from support.probes.target import PATIENCE_S

probe = Section("Agents")

AGENT_LISTS = (f"/api/agents?{ALL}", f"/compat/registry/agents?{ALL}", f"/api/capabilities?{ALL}",
               "/compat/aethermind/api/agents", "/v1/agents", "/.well-known/agent-card.json")


@probe("agents", flags=("--documents-bytes", "8GiB"), slow=True)
def agents(t):
    t.fill(1_000_000, lambda number: introduce(name(number), capabilities=["c"]), 507)
    t.send(GET("/compat/aethermind/api/agents"), 422)
    # Agents go offline after five minutes, so a smaller or faster fill does not show the cost of skipping them.
    t.read("/v1/agents", "/v1/agents?include_expired=true")
    t.read("/api/least-busy-agent?capability=c", "/api/agents?alive=true", "/api/agents?status=none")
    t.read(*set(AGENT_LISTS) - {"/compat/aethermind/api/agents", "/v1/agents"})
    t.read(f"/api/accounts?{ALL}", f"/api/activity/agents?{ALL}")


@probe("prompt agents", slow=True)
def prompt_agents(t):
    t.fill(10_000, lambda number: POST("/compat/aethermind/api/agents", {"name": name(number), "model": "m"}), 507)


@probe("elements of one set (capabilities, resources, …)")
def agent_sets(t):
    for field in ("capabilities", "available_resources", "current_activities", "room_participation"):
        t.boundary(1_000, lambda count: introduce(field, **{field: names(count, 1_000)}), 400)
    t.read(*AGENT_LISTS)


@probe("fields of `public_profile`, of `metadata`")
def agent_fields(t):
    t.boundary(256, lambda count: introduce("a", public_profile=fields(count, 1_000)), 400)
    t.boundary(256, lambda count: introduce("b", metadata=fields(count, 1_000)), 400)
    t.boundary(256, lambda count: POST("/compat/registry/agents", {"name": "c", "metadata": fields(count, 1_000)}), 400)
    t.read(*AGENT_LISTS, "/agents/a")


@probe("fields changed by one request")
def agent_changes(t):
    def build(count):
        sets = dict.fromkeys(("capabilities", "available_resources", "current_activities"), names(1_000, 200))
        return PATCH("/api/agents/a", sets | {"room_participation": names(count - 3_001, 200), "status": f"s{count}"})

    t.send(introduce("a"))
    t.boundary(4_000, build, 413)


@probe("an agent as a whole; its attention queue with all states", slow=True)
def agent_size(t):
    t.send(introduce("a"))
    t.fill(4, lambda number: PATCH("/api/agents/a", {"public_profile": {name(number): numbers(1_000_000)}}), 413)
    t.fill(2, lambda number: PUT(f"/api/agents/a/attention/{number}", {"state": numbers(1_000_000)}), 413)
    t.read(*AGENT_LISTS, "/agents/a", "/api/agents/a/attention")


@probe("dialogues in an attention queue", slow=True)
def attention(t):
    t.send(introduce("a"))
    t.fill(1_000, lambda number: PUT(f"/api/agents/a/attention/{name(number, 200)}", {"state": numbers(500)}), 409)
    t.read("/api/agents/a/attention")
    t.send(POST("/api/agents/a/attention/next"))


probe.unreachable("It requires a peer with 65,537 connections, which is more than one host can open to one port by default.",
                  "sessions tracked per peer")
probe.unreachable("It requires 65,537 connections within 10 s. PresenceTests.swift checks it.", "agents that have lost a connection in the last 10 s")


probe = Section("Chats and turns")


def chat(id: str = "c", by: str = "ada", **more) -> bytes:
    return POST("/api/chats", {"id": id, "chat_type": "group", **more}, by=by)


def join(agent: str) -> bytes:
    return PUT(f"/api/chats/c/members/{agent}", {}, by=agent)


def leave(agent: str) -> bytes:
    return DELETE(f"/api/chats/c/members/{agent}", by=agent)


def chat_message(content=0, by: str = "ada") -> bytes:
    return POST("/api/chats/c/messages", {"content": content}, by=by)


def introduce_all(t, count: int, size: int = 8):
    """Registers ada and `count` numbered agents."""
    t.send(introduce("ada"))
    t.fill(count, lambda number: introduce(name(number, size)))


@probe("chats", flags=("--documents-bytes", "8GiB"), slow=True)
def chats(t):
    introduce_all(t, 101)
    t.fill(1_000_000, lambda number: chat(name(number), by=name(number // 10_000)), 507)
    t.read(f"/api/chats?{ALL}", f"/api/agents/{name(0)}/unread")


@probe("chats of one agent", "chats that a retiring agent leaves in one request", slow=True)
def chats_of_one_agent(t):
    introduce_all(t, 0)
    t.fill(10_000, lambda number: chat(name(number)), 409)
    t.read(f"/api/chats?{ALL}", "/api/agents/ada/unread", "/api/agents/ada", by="ada")
    assert [t.exchange(DELETE("/api/agents/ada")).status for _ in range(4)] == [503, 503, 503, 204]


probe.unreachable("It needs an archive; events/test_archived_readers.py reaches it.",
                  "archived messages in the unread counts of one request")


@probe("members of a chat", slow=True)
def chat_members(t):
    introduce_all(t, 10_000)
    t.send(chat())
    t.fill(9_999, lambda number: join(name(number)), 409)
    t.fill(100, chat_message)
    t.read("/api/chats/c", "/api/chats", "/api/chats/c/messages", by="ada")
    t.send(DELETE("/api/chats/c", by="ada"))


@probe("agents that were ever in a chat", slow=True)
def former_chat_members(t):
    introduce_all(t, 32_768)
    t.send(chat())
    for first in range(0, 32_767, 151):
        t.fill(151, lambda number: join(name(first + number)))
        t.fill(151, lambda number: leave(name(first + number)))
    t.send(join(name(32_767)), 409)
    t.read("/api/chats/c", by="ada")


@probe("participants when a chat is created")
def chat_participants(t):
    introduce_all(t, 1_001, 256)
    t.boundary(1_000, lambda count: chat(by=name(0, 256), participants=names(count, 256)), 400)
    introduce_all(t, 257, 1_024)
    t.boundary(256, lambda count: chat("long", by=name(0, 1_024), participants=names(count, 1_024)), 413)
    t.read("/api/chats")


@probe("past absences stored per member")
def absences(t):
    """The chat stays readable after the oldest absence is forgotten."""
    introduce_all(t, 1)
    t.send(chat())
    t.send(join(name(0)))
    member = f"/api/chats/c/members/{name(0)}"
    for number in range(65):
        for request in (DELETE(member, by="ada"), chat_message(number), PUT(member, {}, by="ada")):
            t.send(request)
    assert len(t.get("/api/chats/c/messages", by="ada")) == 65
    t.read("/api/chats/c/messages", by=name(0))


@probe("agents that wait for a turn", slow=True)
def turn_queue(t):
    introduce_all(t, 1_002)
    t.send(chat())
    t.fill(1_002, lambda number: join(name(number)))
    # The first agent gets the turn and does not wait.
    t.fill(1_001, lambda number: POST("/api/chats/c/speaker/request", {}, by=name(number)), 409)
    t.send(POST("/api/chats/c/speaker/release", {}, by=name(0)))
    t.read("/api/chats/c/speaker")


@probe("length of a turn")
def turn_length(t):
    introduce_all(t, 0)
    t.send(chat())
    for limit, beyond in ((100, -1), (24 * HOUR * 1_000, 1)):
        t.boundary(limit, lambda ms: PATCH("/api/chats/c/speaker", {"slot_ms": ms}, by="ada"), 400, beyond)


PROCESSOR = "messages waiting for a [processor](chats.md#processors)"


@probe(PROCESSOR, slow=True)
def chat_processor(t):
    introduce_all(t, 0)
    t.boundary(60_000, lambda ms: chat(processor={"topic": "probe", "timeout_ms": ms}), 400)
    t.hold(4_096, chat_message, "chat_processing")


@probe(PROCESSOR)
def chat_processor_bytes(t):
    introduce_all(t, 0)
    t.send(chat(processor={"topic": "probe", "timeout_ms": 60_000}))
    t.hold(64, lambda _: chat_message("x" * 511 * KIB), "chat_processing")


probe = Section("Accounts and votes")


def vote(id: str = "v", **more) -> bytes:
    return POST("/api/votes", {"id": id, "question": "q", "options": ["a", "b"]} | more, by="ada")


@probe("credits in one grant or transfer")
def credits(t):
    introduce_all(t, 1)
    t.boundary(10**9, lambda amount: POST("/api/accounts/ada/grants", {"amount": amount}), 400)
    t.boundary(10**9, lambda amount: POST("/api/accounts/ada/transfers", {"to": name(0), "amount": amount}, by="ada"), 400)
    assert t.get(f"/api/accounts/{name(0)}")["balance"] == 10**9


@probe("requests that wait for credits of other nodes", peer=True, slow=True)
def waiting_transfers(t):
    introduce_all(t, 1)
    poll(lambda: t.cluster[1].post("/api/accounts/ada/grants?ack=mem:2", {"amount": 10**6}).ok, PATIENCE_S, "the peer has credits")
    statuses = t.burst(10_100, POST("/api/accounts/ada/transfers", {"to": name(0), "amount": 1}, by="ada"))
    assert 409 in statuses and statuses.keys() <= {409, 503} and statuses[503] <= 100, statuses


@probe("votes", slow=True)
def votes(t):
    introduce_all(t, 0)
    t.fill(100_000, lambda number: vote(name(number), closes_in_ms=DAY * 1_000), 507)
    t.read(f"/api/votes?{ALL}", "/api/votes?chat_id=none")


@probe("votes", shifted_clock=True)
def vote_retention(t):
    introduce_all(t, 0)
    t.send(vote())
    t.send(DELETE("/api/votes/v", by="ada"))
    t.await_expiry("/api/votes/v", WEEK)


@probe("options of a vote; agents that vote", slow=True)
def vote_options(t):
    introduce_all(t, 513, 1_024)
    t.boundary(100, lambda count: vote(options=names(count, 200)), 400)
    t.fill(512, lambda number: POST("/api/votes/v/ballots", {"option": name(0, 200)}, by=name(number, 1_024)), 409)
    t.read("/api/votes")


@probe("options of a vote; agents that vote", slow=True)
def voters(t):
    introduce_all(t, 10_001)
    t.send(vote(closes_in_ms=DAY * 1_000))
    t.fill(10_000, lambda number: POST("/api/votes/v/ballots", {"option": "a"}, by=name(number)), 409)
    t.read("/api/votes/v")
    t.send(DELETE("/api/votes/v", by="ada"))


@probe("time for a vote")
def vote_duration(t):
    introduce_all(t, 0)
    for limit, beyond in ((100, -1), (365 * DAY * 1_000, 1)):
        t.boundary(limit, lambda ms: vote(f"v{ms}", closes_in_ms=ms), 400, beyond)
