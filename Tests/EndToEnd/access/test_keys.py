"""The cluster key keeps other machines out. The tests run on a LAN of network namespaces and capture its traffic."""

import contextlib
import json
import os
import pty
import random
import signal
import socket
import struct
import subprocess
import threading
import time

from websockets.sync.client import connect

from support import netns
from support.callers import operator_token, peers_only
from support.cluster import clean_environment, hypha_binary, poll
from support.machines import Machine, wait_healthy
from support.workload import Agent

SECRET_WORD = "rhododendron"


class Wire:
    """Captures all packets on the peer network, like an eavesdropper."""

    def __enter__(self):
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.ntohs(3))
        self.socket.settimeout(0.1)
        self.packets, self.ended = [], False
        self.thread = threading.Thread(target=self.listen, daemon=True)
        self.thread.start()
        return self

    def listen(self):
        while not self.ended:
            with contextlib.suppress(TimeoutError):
                self.packets.append(self.socket.recv(65_536))

    def __exit__(self, *_):
        self.ended = True
        self.thread.join()
        self.socket.close()

    def datagrams(self) -> list[tuple[str, bytes]]:
        """The UDP datagrams, each with the address that it went to."""
        found = []
        for packet in self.packets:
            if packet[12:14] == b"\x08\x00" and packet[23] == 17:
                start = 14 + (packet[14] & 15) * 4
                length = struct.unpack("!H", packet[start + 4:start + 6])[0]
                found.append((socket.inet_ntoa(packet[30:34]), packet[start + 8:start + length]))
        return found


def three(machines) -> list[Machine]:
    first = machines(0, "--lan")
    key = first.operate("key", "show").strip()
    found = [first] + [machines(i, "--lan", "--join", first.address, key=key) for i in (1, 2)]
    for machine in found:
        poll(lambda: machine.sees(*found), 20, f"{machine.name} sees all\n{machine.log(20)}")
    wait_healthy(*found)
    return found


def emit(machine: Machine, number: int = 0) -> None:
    machine.hypha("signal", "propose", SECRET_WORD, SECRET_WORD, "--agent", "ada", "--trace", f"t{number}",
                  "--payload", json.dumps({"action": SECRET_WORD, "number": number}))


def events(machine: Machine) -> int:
    return len(machine.hypha("events", "--scope", SECRET_WORD, "--json", "--limit", "1000").splitlines())


def test_two_commands_create_a_cluster_with_encrypted_traffic(machines):
    with Wire() as wire:
        began = time.monotonic()
        cluster = three(machines)
        assert time.monotonic() - began < 60
        emit(cluster[0])
        poll(lambda: [events(machine) for machine in cluster] == [1, 1, 1], 10, "the event is everywhere")
        time.sleep(0.5)
    assert len(wire.packets) > 50
    everything = b"".join(wire.packets)
    assert SECRET_WORD.encode() not in everything and b"ada" not in everything
    for member in cluster[0].members().values():
        replica = int(member["replica"], 16)
        assert replica.to_bytes(8, "little") not in everything and member["replica"].encode() not in everything
    # The seed may advertise the address of its other interface.
    poll(lambda: cluster[1].members()["m0"]["found"] == "join", 20, "the seed is listed as found by --join")

    # Machines without the key or with another key get no data, and do not disturb the cluster.
    other = subprocess.run([hypha_binary(), "key", "new"], capture_output=True, text=True, env=clean_environment()).stdout.strip()
    strangers = [machines(3, "--gossip", "198.18.0.4:7946", "--insecure", "--join", cluster[0].address)]
    strangers[0].wait_for_output("cannot join", 20)
    strangers[0].kill()
    strangers.append(machines(3, "--lan", "--join", cluster[0].address, key=other))
    strangers[1].wait_for_output("give this node the cluster's key", 20)
    assert strangers[1].sees(strangers[1]) and all(machine.sees(*cluster) for machine in cluster)
    assert cluster[0].metric("hypha_link_strangers_total") > 0
    assert [machine.metric("hypha_deaths_total") for machine in cluster] == [0, 0, 0]
    cluster[0].wait_for_output("without a key of this cluster", 5)


def test_the_key_is_typed_without_being_shown(machines, lan_hosts, tmp_path):
    first = machines(0, "--lan")
    assert oct(os.stat(first.data / "keys").st_mode)[-3:] == "600"
    key = first.operate("key", "show").strip()
    pid, terminal = pty.fork()
    if pid == 0:
        os.execvpe("ip", [*lan_hosts.on(1), hypha_binary(), "serve", "--lan", "--profile", "fast", "--name", "m1", "--data",
                          str(tmp_path / "typed"), "--join", first.address], clean_environment())
    try:
        shown = b""
        while b"cluster key: " not in shown:
            shown += os.read(terminal, 4_096)
        os.write(terminal, key.encode() + b"\n")
        poll(lambda: set(first.members()) == {"m0", "m1"}, 20, "the typed key lets it in")
        shown += os.read(terminal, 65_536)
        assert key.encode() not in shown
    finally:
        os.kill(pid, signal.SIGTERM)
        with contextlib.suppress(OSError):
            while os.read(terminal, 65_536):
                pass
        os.waitpid(pid, 0)


def test_clients_get_no_loopback_addresses_of_other_nodes(machines, lan_hosts):
    """A node does not advertise its peers' loopback addresses to clients."""
    cluster = three(machines)
    with netns.inside(lan_hosts.names[0]), connect("ws://127.0.0.1:5000/ws?apiKey=" + cluster[0].token, proxy=None) as client:
        cluster[0].child.send_signal(signal.SIGTERM)
        while (message := json.loads(client.recv(10)))["type"] != "drain":
            pass
    assert message["nodes"] == [] and "--http" in message["message"], message


def test_nodes_in_one_network_find_each_other(machines):
    first = machines(0, "--lan")
    second = machines(1, "--lan", key=first.operate("key", "show").strip())
    poll(lambda: first.sees(first, second) and second.sees(first, second), 20, "found without --join")
    found = {first.members()["m1"]["found"], second.members()["m0"]["found"]}
    assert found & {"discovery"} and found <= {"discovery", "itself"}, found


def test_replayed_modified_and_forged_datagrams_have_no_effect(machines):
    with Wire() as wire:
        cluster = three(machines)
        time.sleep(1)
    recorded = [(target, datagram) for target, datagram in wire.datagrams() if target.startswith("198.")]
    assert len(recorded) > 20
    rng = random.Random(7)
    attacker = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)

    def attack():
        for target, datagram in recorded:
            attacker.sendto(datagram, (target, 7946))
            for _ in range(5):
                changed = bytearray(datagram)
                changed[rng.randrange(len(changed))] ^= 1 << rng.randrange(8)
                attacker.sendto(changed, (target, 7946))

    attack()
    before = cluster[2].members()["m2"]["incarnation"]
    cluster[2].kill()
    cluster[2].start()
    poll(lambda: all(machine.sees(*cluster) for machine in cluster), 20, "the killed one is back")
    assert cluster[2].members()["m2"]["incarnation"] != before
    deaths = [machine.metric("hypha_deaths_total") for machine in cluster]
    attack()
    # Half-open handshakes, and a flood for three seconds.
    idle = [socket.create_connection((cluster[0].address, 7946)) for _ in range(16)]
    junk = [bytes([0x68]) + rng.randbytes(80) for _ in range(256)]
    end, sent = time.monotonic() + 3, 0
    while time.monotonic() < end:
        for datagram in junk:
            attacker.sendto(datagram, (cluster[0].address, 7946))
        sent += len(junk)
    print(f"{sent / 3:.0f} junk datagrams a second")
    assert all(machine.sees(*cluster) for machine in cluster)
    assert [machine.metric("hypha_deaths_total") for machine in cluster] == deaths
    assert cluster[0].metric('hypha_datagrams_refused_total{reason="replay"}') > 0
    assert cluster[0].metric('hypha_datagrams_refused_total{reason="flood"}') > 0
    for connection in idle:
        connection.close()


def test_an_evicted_node_cannot_rejoin(machines):
    cluster = three(machines)
    old = cluster[0].operate("key", "show").strip()
    emit(cluster[2])
    poll(lambda: events(cluster[0]) == 1, 10, "the event is there")
    # Links are unstable just after the start, and a node without one would also be evicted. Retry until all are linked.
    response = poll(lambda: cluster[0].operate("key", "rotate", "--evict", "m2"), 10, "all are linked")
    poll(lambda: set(cluster[0].members()) == {"m0", "m1"} == set(cluster[1].members()), 20, "m2 is out")
    emit(cluster[0], 1)
    poll(lambda: events(cluster[1]) == 2, 10, "the other nodes still replicate")
    late = machines(3, "--lan", "--join", f"{cluster[0].address},{cluster[2].address}", key=old)
    late.wait_for_output("give this node the cluster's key", 20)
    # It joins the evicted node, which needs a moment to notice that the others are gone.
    poll(lambda: late.members().keys() == {"m2", "m3"}, 20, "only the evicted node is found")
    assert events(cluster[2]) == 1
    assert set(cluster[0].members()) == {"m0", "m1"}
    late.kill()
    # A machine that was offline rejoins with the new key. It still has the old key, but must not admit the evicted node
    # with it.
    machines(3, "--lan", "--join", cluster[0].address, key=response.split()[-1])
    poll(lambda: set(cluster[0].members()) == {"m0", "m1", "m3"}, 20, "the new key lets a machine in")


def test_a_member_can_be_evicted_after_its_removal(machines):
    cluster = three(machines)
    old = cluster[0].operate("key", "show").strip()
    cluster[2].kill()
    poll(lambda: cluster[0].operate("member", "remove", "m2"), 40, "m2 is removed", every=0.5)
    new = poll(lambda: cluster[0].operate("key", "rotate", "--evict", "m2"), 10, "m2 is evicted", every=0.5).split()[-1]
    poll(lambda: cluster[1].operate("key", "show").strip() == new, 10, "the other member has the new key")
    machines(3, "--lan", "--join", cluster[0].address, key=old).wait_for_output("give this node the cluster's key", 20)


def test_rotation_under_load_loses_nothing(make_cluster, tmp_path):
    key = tmp_path / "key"
    key.write_text(subprocess.run([hypha_binary(), "key", "new"], capture_output=True, text=True, env=clean_environment()).stdout)
    cluster = make_cluster(4, durable=True, extra=peers_only(key)).start()

    def rotate(node):
        done = subprocess.run([hypha_binary(), "key", "rotate", "--node", node.url, "--key-file", str(key)],
                              capture_output=True, text=True, timeout=20, env=clean_environment())
        assert done.returncode == 0, done.stderr

    accepted, ended = set(), threading.Event()

    def post(index: int):
        agent = Agent(f"agent-{index}", f"rotation-{index}", [cluster[index]])
        while not ended.is_set():
            status, response = agent.post(cluster[index], agent.event(own_id=False))
            assert status in (200, 201)
            accepted.add(response["id"])
            time.sleep(0.005)

    threads = [threading.Thread(target=post, args=(index,)) for index in (0, 1)]
    for thread in threads:
        thread.start()
    try:
        time.sleep(0.5)
        rotate(cluster[0])
        poll(lambda: [node.metric("hypha_key_holders") for node in cluster] == [3] * 4, 10, "all have the new key")
        assert [node.metric("hypha_deaths_total") for node in cluster] == [0] * 4
        # One node is down during a rotation. Another is killed right after it receives a rotation request.
        cluster[3].kill()
        rotate(cluster[1])
        rotate(cluster[2])
        cluster[2].kill()
        time.sleep(0.5)
        cluster[2].start()
        cluster[3].start()
        cluster.wait_ready()
        poll(lambda: [node.metric("hypha_key_holders") for node in cluster] == [3] * 4, 20, "all agree on the keys")
        time.sleep(0.5)
    finally:
        ended.set()
        for thread in threads:
            thread.join()
    poll(lambda: cluster.same_events().keys() == accepted, 20, "nothing is lost")


def test_a_running_cluster_gets_its_first_key(make_cluster, tmp_path):
    """The nodes restart one by one with `--key-optional`. A reload with SIGHUP then makes the key mandatory."""
    key, config = tmp_path / "key", tmp_path / "hypha.conf"
    key.write_text(subprocess.run([hypha_binary(), "key", "new"], capture_output=True, text=True, env=clean_environment()).stdout)
    config.write_text(f"key-file = {key}\nkey-optional = true\n")
    cluster = make_cluster(3, durable=True).start()
    for node in cluster:
        node.child.send_signal(signal.SIGTERM)
        assert node.child.wait(10) == 0
        node.command += ["--config", str(config)]
        node.session.headers["Authorization"] = f"Bearer {operator_token(key.read_text().strip())}"
        node.start()
        cluster.wait_ready()
        assert node.get("/api/events", headers={"Authorization": None}).status_code == 401
    assert [node.get("/health").json()["sealed"] for node in cluster] == [False] * 3
    config.write_text(f"key-file = {key}\n")
    for node in cluster:
        node.child.send_signal(signal.SIGHUP)
    poll(lambda: [node.get("/health").json()["sealed"] for node in cluster] == [True] * 3, 10, "sealed")
    time.sleep(2)
    cluster.wait_ready()
    assert [node.metric("hypha_deaths_total") for node in cluster] == [0] * 3
    assert cluster[0].emit({"type": "proposal", "scope": "a", "agent_id": "a", "trace_id": "t", "payload": {"action": "x"}})
    poll(lambda: len(cluster[2].events()) == 1, 10, "replicated")
