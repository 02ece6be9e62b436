"""The commands of the nouns `signal`, `agent` and `chat`, and `hypha demo`."""

import json
import re
import shlex
import signal
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.access import Guarded
from support.cluster import Process, hypha_binary, poll
from support.commands import Terminal, hypha, succeeded
from support.world import call, exists, settle

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"


@pytest.fixture
def terminal(one):
    return Terminal(one)


@pytest.fixture
def start(tmp_path):
    """Starts a command that keeps running."""
    started = []

    def start(line: str, *nodes, **variables: str) -> Process:
        command = [hypha_binary(), *shlex.split(line), "--node", ",".join(node.url for node in nodes)]
        assignments = [f"{name}={value}" for name, value in variables.items()]
        started.append(Process(line, ["env", *assignments, *command], tmp_path / f"command-{len(started)}.log").start())
        return started[-1]

    yield start
    for process in started:
        process.kill()


def printed(process: Process) -> list[dict]:
    return [json.loads(line) for line in process.output().splitlines() if line.startswith("{")]


def cursor_in(text: str) -> str:
    return re.findall(r"^cursor: (\S+)$", text, re.MULTILINE)[-1]


# Signals


def test_a_pattern_is_proposed_rewarded_and_penalized(terminal):
    [[first]] = terminal.rows("signal propose ui passkeys --agent ada --trace t-1")
    own = str(uuid.uuid4())
    reward = f"signal reward ui --value 0.5 --parent {first} --id {own} --payload '{{\"why\":1}}' --agent bob"
    [stored] = terminal.values(reward)
    assert (stored["payload"], stored["parent_ids"], stored["signals"]) == ({"why": 1, "value": 0.5}, [first], ["passkeys"])
    assert terminal.rows(reward) == [[own]], "a repeated id counts once"
    assert own in terminal.error(f"{reward} --trace other")
    terminal.rows("signal penalize ui passkeys --value 0.2 --agent cy")
    [shown] = terminal.values("signal list --scope ui")
    assert shown["pattern"] == "passkeys" and 0.6 < shown["strength"] <= 0.3 + 0.5 * 1.2 - 0.2
    assert terminal.rows("signal list ui")[1][:2] == ["ui", "passkeys"]
    assert terminal.values("signals --scope nowhere") == terminal.values("signal list nowhere") == []
    assert terminal.values("signal reward other p --agent ada")[0]["payload"] == {"value": 1, "pattern": "p"}
    assert terminal.values("signal propose other p --type ready --agent ada")[0]["type"] == "ready"


def test_reported_outcomes_decide_the_ranking_and_the_choice(terminal):
    assert terminal.rows("signal rank dates")[0][:2] == ["no", "outcomes"]
    for outcome in ["success", "true", "1"] * 4:
        terminal.rows(f"signal report dates iso {outcome} --agent ada")
    for outcome in ["failure", "false", "0"] * 4:
        [event] = terminal.values(f"signal report dates guess {outcome} --agent ada")
        assert (event["type"], event["payload"]["value"]) == ("penalty", 0.1)
    assert [rank["pattern"] for rank in terminal.values("signal rank dates")] == ["iso", "guess"]
    assert [row[:7] for row in terminal.rows("signal rank dates")[1:]] == [
        ["iso", "10.9", "0.0", "92%", "74%", "to", "100%"], ["guess", "0.0", "11.6", "7%", "0%", "to", "25%"]]
    # The other pattern wins about once in four million draws.
    assert terminal.rows("signal choose dates guess iso") == [["iso"]]
    assert terminal.values("signal choose dates new") == [{"pattern": "new"}]


@pytest.mark.parametrize("line, words", [
    ("signal report a b 1.5 --agent ada", "success, failure, or a score"),
    ("signal propose a b --type rumour --agent ada", "proposal"),
    ("signal reward a b --payload [1] --agent ada", "object"),
    ("signal reward a b", "--agent"),
    ("signal choose a", "PATTERN"),
    ("signal list a --scope b", "together"),
    ("chat read a --limit 5", "did you mean --last?"),
    ("event list --last 5", "did you mean --limit?"),
    ("nodes", "hypha member list"),
    ("node list", "hypha member list"),
    ("status", "hypha health"),
    ("agent register ada --set colour=red", "colour"),
    ("agent register ada --set status", "FIELD=VALUE"),
    ("agent register ada --capability a --set capabilities=b", "together"),
    ("agent find --absent --all", "together"),
    ("chat join a", "--agent"),
    ("chat join a --topic b --agent ada", "--create"),
    ("chat say a b --private --agent ada", "--to"),
    ("chat read a --last 1 --cursor b", "together"),
])
def test_a_mistake_is_a_usage_error(terminal, line, words):
    done = terminal.run(line)
    assert done.returncode == 2 and words in done.stderr, done


def test_events_and_messages_keep_the_trace_of_the_environment(one):
    parent = f"00-{TRACE}-00f067aa0ba902b7-01"
    terminal = Terminal(one, TRACEPARENT=parent, HYPHA_AGENT="ada")
    [event] = terminal.values("signal report a b success")
    assert (event["trace_id"], event["traceparent"]) == (TRACE, parent)
    assert terminal.values("signal propose a b --trace own")[0]["trace_id"] == "own"
    terminal.rows("chat join traced --create")
    assert terminal.values("chat say traced hello")[0]["traceparent"] == parent


def test_signals_are_watched_and_their_events_followed(one, terminal, start):
    watch, follow = start("signal watch live --json", one), start("signal follow live --json", one)
    watch.wait_for_output("watching")
    follow.wait_for_output("following")
    for line in ["propose elsewhere p", "propose live p", "reward live p"]:
        terminal.rows(f"signal {line} --agent ada")
    poll(lambda: [found for found in printed(watch) if found["strength"] > 0.9], 20, "the reward is shown")
    assert {found["scope"] for found in printed(watch)} == {"live"}
    poll(lambda: [event["type"] for event in printed(follow)] == ["proposal", "reward"], 20, "both events are shown")
    stored = start("signal follow live --cursor earliest", one)
    poll(lambda: stored.output().count("cursor: ") == 2, 20, "the stored events are shown")
    terminal.rows("signal penalize live p --agent ada")
    assert "reward" not in start(f"signal follow live --cursor {cursor_in(stored.output().partition('penalty')[0])}", one).wait_for_output("penalty")


# Agents


def test_an_agent_is_registered_changed_and_retired(one, terminal, start):
    watch = start("agent watch", one)
    watch.wait_for_output("watching")
    terminal.rows("agent register eve --capability search,sql --set description=7 --set metadata.team=red --set metadata.gone=")
    terminal.rows("agent register eve --set status=away --set metadata.rank=2 --set public_profile.motto=a=b,c")
    expected = {"capabilities": ["search", "sql"], "description": "7", "status": "away", "metadata": {"team": "red", "rank": 2},
                "public_profile": {"motto": "a=b,c"}}
    [manifest] = terminal.values("agent show eve")
    assert {field: manifest[field] for field in expected} == expected
    assert terminal.values("agent register eve --set metadata.team=")[0]["metadata"] == {"rank": 2}
    [manifest] = terminal.values("agent register eve --replace --capability sql")
    assert manifest["capabilities"] == ["sql"] and not manifest["metadata"]
    terminal.rows("agent retire eve")
    assert not exists(one, "/api/agents/eve")
    assert re.findall(r"eve +(.*)", watch.wait_for_output("retired")) == ["introduced", "status away", "status active", "retired"]


def test_agents_are_found_by_capability_resource_and_presence(terminal):
    terminal.rows("agent register finn --capability draw --set available_resources=gpu")
    terminal.rows("agent register gil --capability draw")
    terminal.rows("agent register hana --capability draw --set status=offline")
    for line, names in [("find --capability draw", ["finn", "gil"]), ("find --resource gpu", ["finn"]), ("find --capability draw --absent", ["hana"]),
                        ("find --capability draw --all", ["finn", "gil", "hana"]), ("list --status offline", ["hana"])]:
        assert [found["agent_id"] for found in terminal.values(f"agent {line}")] == names, line


# Chats


def test_members_come_and_go(one, terminal):
    terminal.rows("agent register bob --set status=offline")
    assert terminal.rows("chat create plans --agent ada --topic Friday --with bob")[1:] == [["ada", "owner", "true"], ["bob", "member", "false"]]
    terminal.rows("chat join plans --agent cy --create --topic Monday")
    terminal.rows("chat leave plans --agent bob")
    terminal.rows("chat add plans cy --role admin --agent ada")
    assert [(found["agent_id"], found["role"], found["present"]) for found in terminal.values("chat members plans")] == [
        ("ada", "owner", True), ("cy", "admin", True)]
    assert [(chat["id"], chat["topic"]) for chat in terminal.values("chat list --agent cy")] == [("plans", "Friday")]
    terminal.rows("chat remove plans cy --agent ada")
    assert call(one, "GET", "/api/chats/plans")["participants"] == ["ada"]


def test_errors_advise_commands(terminal):
    terminal.rows("chat create open --agent ada")
    terminal.rows("chat create closed --agent ada --invite-only")
    terminal.rows("agent register bob")
    [task] = terminal.values("task post unfinished --agent bob")
    for line, advice in [
        ("agent show nobody", "hypha agent register"), ("chat add open nobody", "hypha agent register"),
        ("chat join none --agent bob", "--create"), ("chat say open hi --agent bob", "hypha chat join"),
        ("chat take-turn open --agent bob", "hypha chat join"), ("chat join closed --agent bob", "hypha chat add"),
        ("chat create open --agent bob", "hypha chat join"), ("chat create open --agent ada --topic new", "hypha chat join"),
        ("task show abc", "`hypha task list`"), ("task cancel abc", "`hypha task list`"),
        ("workflow show abc", "`hypha workflow list`"), ("execution show abc", "`hypha execution list`"),
        ("context get a b", "`hypha context list`"), ("prompt-agent show abc", "`hypha prompt-agent list`"),
        ("member remove nope", "`hypha member list`"), (f"task delete {task['id']}", "first cancel it"),
    ]:
        error = terminal.error(line)
        assert advice in error and not re.search("/api/|Hypha-Clock|GET|PUT|POST|DELETE", error), (line, error)


def test_agents_at_different_nodes_join_a_new_chat_at_once(three):
    names = [f"agent-{number}" for number in range(9)]
    with ThreadPoolExecutor(9) as pool:
        list(pool.map(lambda at: Terminal(three[at % 3]).rows(f"chat join rush --create --agent {names[at]}"), range(9)))
    poll(lambda: sorted(call(three[0], "GET", "/api/chats/rush")["participants"]) == names, 20, "all are members")
    assert [chat["id"] for chat in call(three[0], "GET", "/api/chats")] == ["rush"]


def test_messages_are_read_from_the_start_the_end_or_a_cursor(one, terminal):
    for agent in ("ada", "bob", "cy"):
        terminal.rows(f"chat join news --create --agent {agent}")
    assert terminal.values("chat mark-read news --agent bob")[0]["unread"] == 0
    ids = [call(one, "POST", "/api/chats/news/messages", {"content": number}, "ada")["id"] for number in range(120)]
    everything = terminal.run("chat read news --agent bob --json")
    assert [json.loads(line)["content"] for line in succeeded(everything).splitlines()] == list(range(120))
    assert [row[1:] for row in terminal.rows("chat read news --last 2")] == [["ada", "118"], ["ada", "119"]]
    assert terminal.rows(f"chat mark-read news {ids[116]} --agent bob") == [["3", "unread"]]
    terminal.rows("chat mark-read news --agent bob")
    assert call(one, "GET", "/api/agents/bob/unread", agent="bob")["unread"] == 0

    terminal.rows("chat say news secret --to bob --private --agent ada")
    terminal.rows("chat say news --agent ada -- '--\x1b[2J'")
    assert [row[1:] for row in terminal.rows(f"chat read news --cursor {cursor_in(everything.stderr)} --agent bob")] == [
        ["ada", "to", "bob", "(private)", "secret"], ["ada", "--\\u{1b}[2J"]]
    assert "secret" not in succeeded(terminal.run("chat read news --last 5 --agent cy"))


def test_following_a_chat_survives_the_death_of_its_node(make_cluster, start):
    cluster = make_cluster(2).start()
    terminal = Terminal(cluster[1], HYPHA_AGENT="ada")
    terminal.rows("chat join lab --create")
    terminal.rows("chat say lab old")
    poll(lambda: Terminal(cluster[0]).run("chat read lab").stdout, 20, "both nodes have the message")
    follow = start("chat follow lab --agent ada --json", *cluster)
    follow.wait_for_output("following")
    terminal.rows("chat say lab before")
    follow.wait_for_output("before")
    cluster[0].kill()
    terminal.rows("chat say lab after")
    follow.wait_for_output('"after"', 30)
    assert [message["content"] for message in printed(follow)] == ["before", "after"]


def test_commands_switch_to_the_new_id_of_a_renamed_chat(world):
    a, b = world.launch("a b")
    world.cut([a], [b])
    ada, bob = Terminal(a, HYPHA_AGENT="ada"), Terminal(b, HYPHA_AGENT="bob")
    for terminal in (ada, bob):
        terminal.rows("chat create board --invite-only")
    world.heal()
    settle([a, b])
    done = bob.run("chat say board mine --json")
    assert f"use {json.loads(succeeded(done))['chat_id']} from now on" in done.stderr
    assert [message["content"] for message in bob.values("chat read board")] == ["mine"]
    assert ada.values("chat read board") == []


def test_agents_take_turns(one, terminal, start):
    def speaker() -> tuple:
        state = call(one, "GET", "/api/chats/debate/speaker")
        return state["current_speaker"], state["queue"]

    for agent in ("ada", "bob", "cy"):
        terminal.rows(f"chat join debate --create --agent {agent}")
    terminal.rows("chat set-rules debate --agent ada --slot 10m --required --max-messages 9 --moderator cy --order priority")
    assert terminal.values("chat set-rules debate --agent ada --moderator ''") == [
        {"order": "priority", "slot_ms": 600_000, "max_messages": 9, "moderator": None, "required": True, "strict": False}]
    assert terminal.values("chat set-rules debate --required=false")[0]["required"] is False
    assert "no agent has the turn" in terminal.error("chat end-turn debate")

    [[token]] = terminal.rows("chat take-turn debate --agent ada")
    terminal.rows(f"chat say debate first --turn {token} --agent ada")
    assert "did not come" in terminal.error("chat take-turn debate --agent bob --timeout 100ms")
    assert speaker() == ("ada", [])
    impatient, patient = start("chat take-turn debate --agent cy", one), start("chat take-turn debate --agent bob", one)
    poll(lambda: len(speaker()[1]) == 2, 20, "both wait")
    impatient.child.send_signal(signal.SIGINT)
    assert "interrupted" in impatient.refused()
    assert speaker() == ("ada", ["bob"])

    for _ in range(2):
        assert terminal.rows("chat pass-turn debate --agent ada")[0][0] == "bob"
    assert patient.child.wait(20) == 0 and int(patient.output()) > int(token)
    assert "hypha chat take-turn" in terminal.error(f"chat say debate late --turn {token} --agent ada")
    assert "may not" in terminal.error("chat end-turn debate --agent cy")
    assert terminal.values("chat end-turn debate --agent ada")[0]["current_speaker"] is None


def test_saying_waits_for_the_turn_and_passes_it_on(one, terminal, start):
    def shown() -> list:
        [chat] = terminal.values("chat show busy")
        return [chat["topic"], chat["current_speaker"], chat["queue"]]

    for agent in ("ada", "bob", "cy"):
        terminal.rows(f"chat join busy --create --topic Plans --agent {agent}")
    terminal.rows("chat take-turn busy --agent ada")
    impatient, patient = start("chat say busy never --agent cy", one), start("chat say busy hello --agent bob", one)
    poll(lambda: len(shown()[2]) == 2, 20, "both wait")
    impatient.child.send_signal(signal.SIGINT)
    assert "interrupted" in impatient.refused()
    assert shown() == ["Plans", "ada", ["bob"]]
    terminal.rows("chat pass-turn busy --agent ada")
    assert patient.child.wait(20) == 0 and "waiting for the turn" in patient.output()
    assert [message["content"] for message in terminal.values("chat read busy")] == ["hello"]
    assert shown() == ["Plans", None, []]


# With a key


@pytest.fixture(scope="module")
def keyed(tmp_path_factory):
    cluster = Guarded(tmp_path_factory.mktemp("keyed")).start()
    yield cluster
    cluster.stop()


def test_a_token_names_its_agent_and_a_missing_grant_names_the_setting(keyed):
    token = keyed.operate("token", "create", "ada", "--can", "act agent ada,read chat lab,write chat lab,read agent >").strip()
    terminal = Terminal(keyed[0], HYPHA_TOKEN=token)
    assert terminal.rows("chat join lab --create")[1][:2] == ["ada", "owner"]
    assert "# hypha: scopes=dates" in terminal.error("signal report dates iso success")
    assert "# hypha: chats=other" in terminal.error("chat join other")
    assert "hypha login" in Terminal(keyed[0]).error("signal rank dates")


def test_the_demo_learns_each_format_and_notices_a_change(keyed, start, tmp_path):
    home = {"HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path)}
    succeeded(hypha("login", keyed.url(0), "--key-file", keyed.key, **home))
    demo = start("demo --rate 200", *keyed, **home)
    demo.wait_for_output("us: iso works best", 120)
    poll(lambda: len(call(keyed[0], "GET", "/api/presence")) == 5, 20, "all agents are connected")

    def findings() -> list[str]:
        return [message["content"].partition(" (")[0] for message in call(keyed[0], "GET", "/api/chats/demo/messages")]

    poll(lambda: "us: iso works best" in findings(), 20, "the first node has the message")
    assert sorted(findings()[:3]) == ["eu: day-first works best", "mail: rfc2822 works best", "us: month-first works best"]
    assert findings()[3:] == ["us: month-first has stopped working", "us: iso works best"]
