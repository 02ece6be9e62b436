"""Damaged, missing, foreign and copied data directories.

A node either serves correct data or reports the problem, and the recovery commands that it suggests work.
"""

import os
import random
import re
import shlex
import shutil
import struct
import subprocess
import tempfile
from pathlib import Path

import pytest

from support.cluster import LOOPBACK, clean_environment, free_ports, hypha_binary, poll
from support.durable import ENTRY, Directory, check_kept, check_numbers, crc32c, draw_graph, files, fill, flip, overwrite, records, replica, seed_of, shown

# With this log size, the node takes a snapshot after each MiB of records, and drops no entries during the test.
SNAPSHOTS = ("--log-bytes", "8MiB")
FLIPS = int(os.environ.get("HYPHA_FLIPS", "60"))


@pytest.fixture
def alone(make_cluster):
    """One durable peer, running."""
    return make_cluster(1, durable=True).start()[0]


@pytest.fixture
def trio(make_cluster):
    """Three running durable nodes, each with several segments and some data of every kind."""
    return populated(make_cluster(3, durable=True).start())


def populated(cluster):
    """Fills each node and restarts it, so that it begins a new segment."""
    for round in range(2):
        for node in cluster:
            fill(node, 25, f"{node.name}-{round}")
            draw_graph(node, 6, f"{node.name}-{round}")
            poll(lambda: len({len(peer.events()) for peer in cluster}) == 1, 20, "all nodes have all events")
            node.end()
            node.start()
            cluster.wait_ready(30)
    return cluster


def fill_segments(node, count: int = 3):
    """Writes `count` segments with some data of every kind, with one start of the node for each."""
    for round in range(count):
        fill(node, 25, f"round-{round}")
        draw_graph(node, 6, f"round-{round}")
        if round < count - 1:
            again(node)


def again(node):
    """Kills a node and restarts it."""
    node.kill()
    node.start()
    poll(node.alive, 20, f"{node.name} is back")


def refused(node) -> str:
    """Starts a node that must refuse to run, and returns its output."""
    node.start()
    return node.refused()


def an_entry(path):
    """A record of an entry somewhere in the middle of a file."""
    entries = [record for record in records(path) if record.kind == ENTRY]
    return entries[len(entries) // 2]


def spoil(path):
    """Flips a bit in the middle of an entry."""
    record = an_entry(path)
    flip(path, (record.start + record.end) // 2, 5)


def command_in(text: str, words: str) -> list[str]:
    """Extracts the command that a message suggests, with `hypha` replaced by the binary under test."""
    match = re.search(rf"hypha {words}[^\n]*", text)
    assert match, f"no command `hypha {words}` in {text!r}"
    return [hypha_binary(), *shlex.split(match.group())[1:]]


def check_as_before(cluster, before):
    """Checks that all nodes have identical data, equal to `before`."""
    def same():
        stored = cluster.same_events()
        missing = before.by_id().keys() - stored.keys()
        assert not missing, f"{len(missing)} of {len(before.events)} events are missing"
        return stored
    poll(same, 30, "all peers have everything again", every=0.2)
    for node in cluster:
        def equal():
            now = shown(node, before.at)
            assert now.graph == before.graph and now.signals == before.signals, f"{node.name} shows something else"
            return True
        poll(equal, 20, f"{node.name} shows the graph and the signals as before", every=0.2)


# Bits


def make_segments(node):
    fill_segments(node)
    node.kill()


def make_segments_in_good_order(node):
    fill_segments(node)
    node.end()


def make_snapshots(node):
    fill_segments(node, 2)
    fill(node, 400, "large", padding=8_000)
    poll(lambda: len(files(node.data, "state-")) == 2, 20, "there are two snapshots")
    fill(node, 25, "after")
    node.kill()


@pytest.mark.parametrize("make, options, share", [
    (make_segments, (), 0.4), (make_segments_in_good_order, (), 0.3), (make_snapshots, SNAPSHOTS, 0.3),
], ids=["killed", "ended", "with snapshots"])
def test_a_flipped_bit_is_harmless_or_reported(make_cluster, make, options, share):
    """After a random bit flip, a node either returns exactly the same data or reports the damage.

    It may refuse to start, but it never crashes and never silently returns different data.
    """
    rng = random.Random(seed_of("HYPHA_FLIP_SEED"))
    node = make_cluster(1, durable=True, extra=options).start()[0]
    make(node)
    directory = Directory(node.data)
    node.start()
    poll(node.alive, 20, "the peer runs on the whole directory")
    before = shown(node)
    node.kill()
    outcomes = {"as before": 0, "said": 0, "refused": 0}
    for _ in range(int(FLIPS * share)):
        directory.restore()
        where = directory.flip_one(rng)
        outcomes[outcome(node, before, where)] += 1
    print(outcomes)
    assert outcomes["said"] + outcomes["refused"] > 0, "no flip met anything"


def outcome(node, before, where: str) -> str:
    """Starts a node on a damaged directory and classifies the result."""
    node.start()

    def settled():
        return not node.running or node.alive()
    poll(settled, 20, f"{where}: the peer serves or ends")
    if not node.running:
        text = node.refused()
        # The files are named, the lock file by its path.
        assert re.search(r"(log|state)-[0-9a-f]{16}|lock|copy", text), f"{where}: the refusal names no file\n{text}"
        return "refused"
    now = shown(node, before.at)
    node.kill()
    if now == before:
        return "as before"
    output = [line for line in node.output().splitlines() if " warn " in line or " error " in line]
    assert any(re.search(r"(log|state)-[0-9a-f]{16}", line) for line in output), (
        f"{where}: {len(now.events)} events instead of {len(before.events)}, the same signals: "
        f"{now.signals == before.signals}, the same graph: {now.graph == before.graph}, and nothing was reported:\n"
        f"{node.output()}")
    # The remaining events must be unchanged.
    whole = before.by_id()
    for event in now.events:
        assert event == whole.get(event["id"]), f"{where}: shows {event}, which was {whole.get(event['id'])}"
    return "said"


def test_peers_repair_a_flipped_bit(trio):
    """A stopped node repeatedly gets a random bit flip, and recovers all its data from its two peers each time."""
    rng = random.Random(seed_of("HYPHA_FLIP_SEED"))
    cluster = trio
    before = shown(cluster[0])
    for _ in range(FLIPS // 6):
        victim = rng.choice(cluster.nodes)
        victim.kill()
        where = Directory(victim.data).flip_one(rng)
        print(f"{victim.name}: {where}")
        victim.start()
        cluster.wait_ready(30)
        check_as_before(cluster, before)
    kept = {}
    for node in cluster:
        kept |= fill(node, 10, f"late-{node.name}")
    stored = poll(cluster.same_events, 20, "all peers store the same")
    check_kept(kept, stored)
    check_numbers(kept, stored)


# Damage in the middle


def test_peers_repair_damage_in_the_middle_of_a_log(trio):
    """A node with damage in the middle of its log reports it, quarantines the file, and recovers from its peers under a
    new id.
    """
    cluster = trio
    victim = cluster[1]
    before, me = shown(cluster[0]), replica(victim)
    victim.kill()
    segment = files(victim.data, "log-")[0]
    spoil(segment)
    damaged = segment.read_bytes()
    victim.start()
    cluster.wait_ready(30)
    victim.wait_for_output(segment.name)
    assert replica(victim) != me
    aside = [path for path in victim.data.rglob("*") if path.parent != victim.data and path.name.startswith(segment.name)]
    assert [path.read_bytes() for path in aside] == [damaged], f"kept aside: {aside}"
    check_as_before(cluster, before)
    kept = fill(victim, 10, "late")
    check_as_before(cluster, before)
    check_kept(kept, poll(cluster.same_events, 20, "all peers store the same"))
    # Later restarts report no damage.
    before = shown(victim)
    again(victim)
    cluster.wait_ready(30)
    assert replica(victim) != me and " error " not in victim.output()
    check_as_before(cluster, before)


def test_a_single_node_refuses_a_damaged_log_and_suggests_a_recovery_command(alone):
    """A single node with damage in the middle of its log refuses to start, and prints the file and a recovery command.

    With that command, it serves the remaining data under a new id and accepts writes.
    """
    node = alone
    fill_segments(node)
    before, me = shown(node), replica(node)
    node.kill()
    segment = files(node.data, "log-")[1]
    spoil(segment)
    text = refused(node)
    assert segment.name in text and "--join" in text
    command = command_in(text, "serve")
    assert "--accept-loss" in command and str(node.data) in command, f"not the command for {node.data}: {command}"
    # The refusal changed nothing on disk, so a second start fails in the same way.
    assert segment.name in refused(node)

    node.command = command
    add_missing(node)
    node.start()
    poll(node.alive, 20, "the node starts without the lost data")
    node.wait_for_output(segment.name)
    assert replica(node) != me
    now, whole = shown(node, before.at), before.by_id()
    assert len(before.events) - 1 <= len(now.events) <= len(before.events)
    assert all(event == whole[event["id"]] for event in now.events)
    kept = fill(node, 10, "after")
    again(node)
    check_kept(kept, shown(node).by_id())
    # `--accept-loss` is needed only once.
    node.command.remove("--accept-loss")
    now = shown(node)
    again(node)
    assert shown(node, now.at) == now


def add_missing(node):
    """Adds the node's name, addresses and profile to a suggested command that omits them."""
    for flag, value in (("--name", node.name), ("--http", f"{node.host}:{node.http}"),
                        ("--gossip", node.gossip_address), ("--profile", "fast")):
        if flag not in node.command:
            node.command += [flag, value]


@pytest.mark.parametrize("which", [0, 1])
def test_a_single_node_refuses_to_start_without_a_segment(alone, which):
    """A single node refuses to start if the first or a middle segment of its log is missing."""
    fill_segments(alone)
    alone.kill()
    gone = files(alone.data, "log-")[which]
    content = gone.read_bytes()
    gone.unlink()
    text = refused(alone)
    assert "missing" in text or "lost" in text
    assert re.search(r"log-[0-9a-f]{16}", text), text
    assert "--accept-loss" in text
    gone.write_bytes(content)
    alone.start()
    poll(alone.alive, 20, "with the segment back it starts")


@pytest.mark.parametrize("which", [0, 1, -1])
def test_peers_repair_a_missing_segment(trio, which):
    """A node recovers any missing segment from its peers, including the newest."""
    cluster, victim = trio, trio[2]
    before = shown(cluster[0])
    victim.kill()
    files(victim.data, "log-")[which].unlink()
    victim.start()
    cluster.wait_ready(30)
    check_as_before(cluster, before)
    kept = fill(victim, 10, "late")
    stored = poll(cluster.same_events, 20, "all peers store the same")
    check_kept(kept, stored)
    check_numbers(kept, {**before.by_id(), **stored})
    check_as_before(cluster, before)


def test_an_older_snapshot_takes_the_place_of_a_missing_or_damaged_one(make_cluster):
    """A node keeps two snapshots, so it recovers the same data if the newest is missing or damaged."""
    node = make_cluster(1, durable=True, extra=SNAPSHOTS).start()[0]
    make_snapshots(node)
    directory = Directory(node.data)
    node.start()
    poll(node.alive, 20, "the peer runs on the whole directory")
    before = shown(node)
    node.kill()

    def check():
        node.start()
        poll(node.alive, 20, f"the peer is back:\n{node.output()}")
        assert shown(node, before.at) == before
        node.kill()

    directory.restore()
    newest = files(node.data, "state-")[-1]
    newest.unlink()
    check()
    directory.restore()
    flip(newest, newest.stat().st_size // 2, 3)
    check()
    assert newest.name in node.output(), node.output()


def test_a_trimmed_log_without_a_snapshot_is_refused(make_cluster):
    """A single node refuses to start if its log was trimmed and no snapshot remains."""
    node = make_cluster(1, durable=True, extra=("--log-bytes", "1MiB")).start()[0]
    fill(node, 500, "large", padding=8_000)
    poll(lambda: int(files(node.data, "log-")[0].name[-16:], 16) > 1, 20, "the first segment is gone")
    node.kill()
    for snapshot in files(node.data, "state-"):
        snapshot.unlink()
    text = refused(node)
    assert "snapshot" in text and files(node.data, "log-")[0].name in text and "--accept-loss" in text


# Unusable directories


def test_a_newer_format_is_refused_by_its_version(alone):
    """A segment of a later format version is not touched: the message names the version."""
    fill_segments(alone)
    alone.kill()
    segment = files(alone.data, "log-")[-1]
    preamble = segment.read_bytes()[:8] + struct.pack("<I", 4_711)
    assert crc32c(b"123456789") == 0xE306_9283, "the check value of CRC-32C"
    before = {path.name: path.read_bytes() for path in files(alone.data)}
    overwrite(segment, 0, preamble + struct.pack("<I", crc32c(preamble)))
    text = refused(alone)
    assert "4711" in text and segment.name in text
    overwrite(segment, 0, before[segment.name][:16])
    assert {path.name: path.read_bytes() for path in files(alone.data)} == before, "refusing changed something"
    alone.start()
    poll(alone.alive, 20, "as this version wrote it, it starts")


def test_a_directory_of_version_0_1_is_refused_unchanged(alone):
    fill(alone, 5, "old")
    alone.end()
    for path in files(alone.data):
        preamble = path.read_bytes()[:8] + struct.pack("<I", 1)
        overwrite(path, 0, preamble + struct.pack("<I", crc32c(preamble)))
    before = {path.name: path.read_bytes() for path in files(alone.data)}
    text = refused(alone)
    assert "an earlier Hypha" in text and "--data" in text
    assert {path.name: path.read_bytes() for path in files(alone.data)} == before


def second(node, data=None) -> subprocess.CompletedProcess:
    """Runs a second node on a directory, with its own ports. It must exit by itself."""
    command = [hypha_binary(), "serve", "--name", "second", "--http", f"{LOOPBACK}:{free_ports(1)}",
               "--gossip", f"{LOOPBACK}:{free_ports(1)}", "--profile", "fast", "--data", str(data or node.data)]
    return subprocess.run(command, capture_output=True, text=True, timeout=20, stdin=subprocess.DEVNULL, env=clean_environment())


def test_a_second_process_on_a_directory_is_refused(alone):
    """A second process on a directory exits and reports the pid of the first, which keeps running."""
    kept = fill(alone, 10, "first")
    done = second(alone)
    assert done.returncode == 1 and str(alone.pid) in done.stderr and str(alone.data) in done.stderr, done
    kept |= fill(alone, 10, "still")
    again(alone)
    check_kept(kept, shown(alone).by_id())


def test_a_copied_directory_is_refused_and_restored(trio, tmp_path):
    """A node refuses a `cp -a` copy of another node's directory, and prints the command that restores it.

    The restored node has its own id and the same data. It joins the cluster, and all four nodes converge.
    """
    cluster, original = trio, trio[0]
    before = shown(original)
    original.kill()
    copy = tmp_path / "copy of it"
    subprocess.run(["cp", "-a", original.data, copy], check=True)
    original.start()
    cluster.wait_ready(30)
    done = second(original, copy)
    assert done.returncode == 1, done
    command = command_in(done.stderr, "data restore")
    target = command[-1]
    assert command[2:] == ["restore", str(copy), target] and not os.path.exists(target), command
    restored = subprocess.run(command, capture_output=True, text=True, timeout=60, env=clean_environment())
    assert restored.returncode == 0, restored

    added = cluster.add(data=target)
    added.start()
    cluster.wait_ready(30)
    assert len({replica(node) for node in cluster}) == 4
    check_as_before(cluster, before)
    kept = {**fill(added, 10, "new"), **fill(original, 10, "old")}
    stored = poll(cluster.same_events, 20, "all four store the same")
    check_kept(kept, stored)
    check_numbers(kept, stored)
    check_as_before(cluster, before)


def test_a_file_is_refused_as_a_data_directory(alone):
    """`--data` that names a file is refused with the path and what to do."""
    alone.kill()
    shutil.rmtree(alone.data)
    alone.data.write_text("not a directory")
    text = refused(alone)
    assert str(alone.data) in text and "directory" in text
    assert alone.data.read_text() == "not a directory"


def test_another_users_directory_is_refused(make_cluster):
    """A user who may not write to the directory is told so, with the path and a remedy."""
    if os.geteuid() != 0 or not shutil.which("setpriv"):
        pytest.skip("running as another user needs root and setpriv")
    nobody = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
    probe = subprocess.run([*nobody, hypha_binary(), "--version"], capture_output=True, text=True)
    if probe.returncode:
        pytest.skip(f"another user may not run {hypha_binary()}: {probe.stderr.strip()}")
    # Not below pytest's directory, which is for its user only.
    with tempfile.TemporaryDirectory() as above:
        os.chmod(above, 0o755)
        data = Path(above) / "data"
        data.mkdir(mode=0o700)
        text = refused(make_cluster(1, wrap=lambda index: nobody, data=lambda index: data)[0])
        assert str(data) in text and "ermission" in text and "chown" in text
        assert list(data.iterdir()) == []


def test_a_read_only_file_system_is_refused(make_cluster, tmp_path):
    """A directory on a file system that is mounted read-only is refused with the path and a remedy."""
    if os.geteuid() != 0:
        pytest.skip("mounting needs root")
    there = tmp_path / "read-only"
    there.mkdir()
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "ro,size=1m", "hypha-test", there], capture_output=True,
                             text=True)
    if mounted.returncode:
        pytest.skip(f"`mount` is not permitted: {mounted.stderr.strip()}")
    try:
        node = make_cluster(1, data=lambda index: there / "data")[0]
        text = refused(node)
        assert str(there) in text and "read-only" in text.lower()
    finally:
        subprocess.run(["umount", there], check=True)
