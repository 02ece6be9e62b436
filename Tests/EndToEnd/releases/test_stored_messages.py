"""This build understands the recorded messages of each release. If a test here fails, change the code and not the fixtures."""

import json

import pytest

from support import releases
from support.compatibility.fixture import FOLDER, Fixture, archives
from support.compatibility.messages import changes, converse, missing_types, simulate

RECORDED = [name for name in archives() if "-in-" not in name]


@pytest.mark.parametrize("release", RECORDED)
def test_a_websocket_client_gets_the_same_messages(release, make_cluster):
    text = (FOLDER / f"{release}.ws.ndjson").read_text()
    stored, planted = ([json.loads(line) for line in one.splitlines()] for one in (text, text.replace('"attempt":', '"try":')))
    cluster = make_cluster(1)
    cluster.start()
    found = converse(cluster[0], stored)
    assert not changes(stored, found)
    assert "try is missing" in changes(planted, found)[0]


@pytest.mark.parametrize("release", RECORDED)
def test_a_node_reads_the_frames_and_datagrams(release, one, tmp_path):
    samples = FOLDER / f"{release}.peers.txt"
    if Fixture.unpack(archives()[release], tmp_path).manifest["cluster_version"] < one.metric("hypha_cluster_version_supported") - 1:
        pytest.skip("the two releases cannot be in one cluster")
    done = simulate(samples)
    assert done.returncode == 0, done.stdout + done.stderr
    assert release != releases.current() or not missing_types(samples), "a new type needs the next version in Release.swift"
