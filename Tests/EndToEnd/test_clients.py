"""The Python and JavaScript clients that every node serves fail over when their node dies."""

import shutil
import subprocess
import threading

import pytest

from cluster import clean_environment, poll
from test_adapters import library, paint

PROGRAM = """
import {Hypha} from "./hypha.mjs";
import {createInterface} from "node:readline";
const lines = createInterface({input: process.stdin})[Symbol.asyncIterator]();
const eva = new Hypha(process.argv[2], {agent: "eva"});
const check = (isRight, seen) => { if (!isRight) { console.log("not as expected:", seen); process.exit(1); } };
const heard = [];
await eva.on("jobs.>", (event) => heard.push(event.data));
const painted = await eva.delegate("ask js", {to: "painter", answer: async () => "blue", waitMs: 20_000});
check(painted === "ASK JS BLUE", painted);
await eva.createEvent({type: "reward", scope: "ui", payload: {pattern: "js", value: 1}});
check((await eva.getSignal("ui", "js")).strength > 0.5, "the signal");
await eva.setState("from", "js");
console.log("lose");
await lines.next();
await eva.publish("jobs.js", "t", "after");
for (let n = 0; n < 500 && !heard.includes("last"); n++) await new Promise((done) => setTimeout(done, 20));
check(JSON.stringify(heard) === JSON.stringify([1, 2, "after", "last"]), heard);
check(await eva.getState("from") === "js", "the state");
await eva.send("painter", {text: "bye"});
console.log("done");
process.exit(0);
"""


@pytest.fixture
def cluster(make_cluster, tmp_path):
    cluster = make_cluster(3).start()
    painter = library(cluster[2], tmp_path).Hypha([cluster[2].url], agent="painter")
    threading.Thread(target=painter.work, args=(paint, ["paint"], 4), daemon=True).start()
    poll(lambda: all(node.get("/api/agents/painter").ok for node in cluster), 20, "all nodes know painter")
    return cluster


def test_python(cluster, tmp_path):
    ada = library(cluster[0], tmp_path).Hypha(",".join(node.url for node in cluster), agent="ada")
    bob = library(cluster[2], tmp_path).Hypha([cluster[2].url], agent="bob")
    received = []

    @ada.on("jobs.>")
    def on_event(event):
        received.append(event["data"])
    for number in range(3):
        bob.publish("jobs.a", "t", number)
    poll(lambda: received == [0, 1, 2], 10, "ada has received all events")
    assert ada.delegate("ask it", skill="paint", answer=lambda question: "red", wait_s=20) == "ASK IT RED"
    ada.create_event(type="reward", scope="ui", payload={"pattern": "fast", "value": 1})
    ada.set_state("plan", "grow slowly")
    poll(lambda: bob.get_signal("ui", "fast"), 10, "bob's node knows the signal")
    cluster[0].kill()
    # Nothing is lost between the nodes, and nothing comes twice.
    for number in range(3, 6):
        bob.publish("jobs.a", "t", number)
    poll(lambda: len(received) >= 6, 20, "ada fails over")
    assert received == list(range(6))
    assert ada.delegate("go on", to="painter", wait_s=20) == "GO ON"
    ada.send("bob", {"a": 1})
    assert [message["content"] for message in bob.receive(10)] == [{"a": 1}]
    assert (bob.get_state("plan"), bob.get_state("none", 3)) == ("grow slowly", 3)
    assert [found["key"] for found in bob.search("slowly")] == ["plan"]


@pytest.mark.skipif(not shutil.which("node"), reason="there is no Node.js")
def test_javascript(cluster, tmp_path):
    (tmp_path / "hypha.mjs").write_text(cluster[1].get("/clients/hypha.mjs").text)
    (tmp_path / "eva.mjs").write_text(PROGRAM)
    child = subprocess.Popen(["node", tmp_path / "eva.mjs", ",".join(node.url for node in cluster)], text=True,
                             stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=clean_environment())
    try:
        assert child.stdout.readline() == "lose\n"
        for number in (1, 2):
            cluster[2].emit({"topic": "jobs.a", "type": "t", "source": "bob", "data": number})
        cluster[0].kill()
        child.stdin.write("\n")
        child.stdin.flush()
        poll(lambda: cluster[2].get("/api/events/topic/jobs.js").json(), 20, "eva has published")
        cluster[2].emit({"topic": "jobs.a", "type": "t", "source": "bob", "data": "last"})
        assert child.stdout.readline() == "done\n"
    finally:
        child.kill()
        child.wait(10)
