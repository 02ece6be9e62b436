"""A chat continues through crashes and partitions, because turns follow presence. See docs/reference/chats.md#turns-and-presence."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from support.agents import sessions
from support.cluster import poll
from support.readers import EventStream
from support.world import call

PATIENCE_S = 45
SPEAKER = "/api/chats/lab/speaker"


def create_chat(cluster, *agents: str):
    everywhere = f"ack=mem:{len(cluster)}"
    for agent in agents:
        call(cluster[0], "PUT", f"/api/agents/{agent}?{everywhere}", {"capabilities": ["translate"]})
    call(cluster[0], "POST", f"/api/chats?{everywhere}", {"id": "lab", "participants": agents[1:]}, agents[0])
    call(cluster[0], "PATCH", f"{SPEAKER}?{everywhere}", {"slot_ms": 3_600_000})


def connect(cluster, index: int, agent: str) -> EventStream:
    stream = EventStream(cluster[index], agent=agent)
    poll(lambda: all(sessions(node, agent) for node in cluster), PATIENCE_S, f"all nodes see {agent}")
    return stream


def ask(node, agent: str, wait_ms: int = 0) -> dict:
    body = {"wait_ms": wait_ms} if wait_ms else {}
    reply = node.request("POST", f"{SPEAKER}/request", json=body, headers={"Hypha-Agent": agent}, timeout=2 * PATIENCE_S)
    assert reply.ok, reply.text
    return reply.json()


def say(node, agent: str, token: int):
    return node.request("POST", "/api/chats/lab/messages", json={"content": "Hello", "token": token}, headers={"Hypha-Agent": agent})


def speak(node, agent: str):
    turn = ask(node, agent, wait_ms=PATIENCE_S * 1_000)
    assert turn["granted"], f"{agent} still waits for {turn['current_speaker']}"
    assert say(node, agent, turn["token"]).ok
    call(node, "POST", f"{SPEAKER}/release", {"token": turn["token"]}, agent)


def present(node) -> list[str]:
    return [agent["agent_id"] for agent in call(node, "GET", "/api/agents?capability=translate&alive=true")]


def test_a_crashed_agent_loses_its_turn_and_gets_no_jobs(make_cluster):
    cluster = make_cluster(3).start()
    create_chat(cluster, "ada", "bob", "cy")
    with connect(cluster, 2, "cy"):
        with connect(cluster, 0, "ada"), connect(cluster, 1, "bob"):
            token = ask(cluster[0], "ada")["token"]
            assert ask(cluster[1], "bob")["position"] == 1
        speak(cluster[2], "cy")
        assert say(cluster[2], "ada", token).status_code == 409
        for node in cluster:
            poll(lambda: present(node) == ["cy"], PATIENCE_S, f"{node.name} finds only cy")
        assert {call(cluster[0], "GET", f"/api/least-busy-agent?key={job}")["agent_id"] for job in range(20)} == {"cy"}
    assert call(cluster[2], "GET", "/api/agents/ada")["reputation"] == call(cluster[2], "GET", "/api/agents/bob")["reputation"] == 0
    call(cluster[1], "POST", "/api/agents/bob/heartbeat?ack=mem:3")
    assert "bob" in present(cluster[0])


def test_both_sides_of_a_partition_keep_talking(hosts, make_cluster):
    cluster = make_cluster(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on).start(40)
    places = {"ada": 0, "bob": 1, "cy": 2, "dee": 1}
    create_chat(cluster, *places)
    with ExitStack() as streams, ThreadPoolExecutor() as pool:
        for agent, index in places.items():
            streams.enter_context(connect(cluster, index, agent))
            ask(cluster[index], agent)
        poll(lambda: all(len(call(node, "GET", SPEAKER)["queue"]) == 3 for node in cluster), PATIENCE_S, "all nodes have the queue")
        hosts.cut(2)
        poll(lambda: [node.reachable() for node in cluster] == [2, 2, 1], PATIENCE_S, "the partition is detected")
        list(pool.map(lambda agent: speak(cluster[places[agent]], agent), places))
        assert present(cluster[2]) == ["cy"]

        hosts.join(2)
        poll(lambda: all(len(call(node, "GET", "/api/chats/lab/messages")) == 4 for node in cluster), 60, "the partition has healed")
        list(pool.map(lambda agent: speak(cluster[places[agent]], agent), places))


def test_a_restart_keeps_the_turn_of_an_agent_that_reconnects_and_forgets_no_crash(make_cluster):
    cluster = make_cluster(1, durable=True).start()
    node = cluster[0]
    create_chat(cluster, "ada", "bob", "cy")
    with connect(cluster, 0, "ada"), connect(cluster, 0, "bob"):
        token = ask(node, "ada")["token"]
        ask(node, "bob")
        call(node, "POST", "/api/chats/lab/messages?ack=local", {"content": "Before the restart"}, "ada")
        node.kill()
    node.start()
    cluster.wait_ready()
    with connect(cluster, 0, "ada"):
        poll(lambda: call(node, "GET", SPEAKER)["queue"] == [], PATIENCE_S, "bob has lost his place")
        assert say(node, "ada", token).ok and present(node) == ["ada", "cy"]


def test_a_waiting_request_outlasts_the_connection_of_its_agent(make_cluster):
    cluster = make_cluster(2).start()
    create_chat(cluster, "ada", "bob", "cy")
    token = ask(cluster[0], "ada")["token"]
    with ThreadPoolExecutor() as pool:
        with connect(cluster, 0, "cy"), connect(cluster, 0, "bob"):
            ask(cluster[0], "cy")
            waiting = pool.submit(ask, cluster[1], "bob", PATIENCE_S * 1_000)
            poll(lambda: call(cluster[0], "GET", SPEAKER)["queue"] == ["cy", "bob"], PATIENCE_S, "both wait")
        poll(lambda: "cy" not in call(cluster[0], "GET", SPEAKER)["queue"], PATIENCE_S, "cy is absent")
        call(cluster[0], "POST", f"{SPEAKER}/release", {"token": token}, "ada")
        assert waiting.result()["granted"]
