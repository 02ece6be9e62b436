"""Builds the package in docs/examples/swift against a tagged git URL, as a user of the libraries would, and runs it."""

import re
import shutil
import subprocess

import pytest

from support.cluster import LOOPBACK, ROOT, Process, clean_environment, free_ports, poll

# The example needs a release build of its own, which takes minutes.
pytestmark = pytest.mark.soak

EXAMPLE = ROOT / "docs" / "examples" / "swift"
URL = "https://example.com/hypha.git"

# docs/guides/swift-libraries.md quotes these commands and this output. The test replaces the ports by free ones.
BUILD = """
swift build -c release
"""
START = """
.build/release/replicated-map ada 127.0.0.1:7001
.build/release/replicated-map bob 127.0.0.1:7002 127.0.0.1:7001
.build/release/replicated-map cyd 127.0.0.1:7003 127.0.0.1:7001
"""
WRITE = """
color green
"""
WRITTEN = """
["color=green"]
"""
FAILURE = """
ada: suspect
ada: dead
"""


def run(*command, cwd, env=None):
    done = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, timeout=1200)
    assert done.returncode == 0, f"{command} exited with {done.returncode}:\n{done.stdout}\n{done.stderr}"
    return done.stdout + done.stderr


@pytest.fixture(scope="module")
def example(tmp_path_factory):
    """A copy of the example package, built in release mode against a tagged repository with this checkout's files."""
    if not shutil.which("swift"):
        pytest.skip("swift is missing")
    root = tmp_path_factory.mktemp("swift-package")
    repository, package = root / "hypha", root / "example"
    for folder in ("Clients", "Sources", "Simulations", "Tests", "Packaging"):
        shutil.copytree(ROOT / folder, repository / folder, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "Package.swift", repository)
    git = ("git", "-c", "user.name=test", "-c", "user.email=test@example.com")
    for command in (("init", "-q"), ("add", "."), ("commit", "-qm", "Release"), ("tag", "0.1.0")):
        run(*git, *command, cwd=repository)

    shutil.copytree(EXAMPLE, package, ignore=shutil.ignore_patterns(".build", ".swiftpm", "Package.resolved"))
    # A contributor may have set SWIFTPM_BUILD_DIR for the main package.
    env = {name: value for name, value in clean_environment().items() if name != "SWIFTPM_BUILD_DIR"}
    run("swift", "package", "config", "set-mirror", "--original", URL, "--mirror", repository.as_uri(),
        cwd=package, env=env)
    output = run(*BUILD.split(), "--disable-dependency-cache", cwd=package, env=env)
    assert "warning:" not in output, output
    return package


class Replica:
    """A `replicated-map` process. Its output goes to a file."""

    def __init__(self, command, cwd, folder):
        self.log = folder / f"{command[1]}.log"
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, cwd=cwd, stdin=subprocess.PIPE, stdout=log, stderr=log, text=True)

    def type(self, text):
        self.process.stdin.write(text.strip() + "\n")
        self.process.stdin.flush()

    def wait_for(self, text):
        for line in text.strip().splitlines():
            poll(lambda: line in self.log.read_text().splitlines(), 60, f"{line!r} in {self.log}")


@pytest.fixture
def replicas(example, tmp_path):
    commands, first = START, free_ports(3)
    for i in range(3):
        commands = commands.replace(f"127.0.0.1:{7001 + i}", f"{LOOPBACK}:{first + i}")
    started = [Replica(line.split(), example, tmp_path) for line in commands.strip().splitlines()]
    yield started
    for replica in started:
        replica.process.kill()
        replica.process.wait()


def test_the_replicated_map_converges_and_detects_a_crash(replicas):
    ada, bob, cyd = replicas
    ada.wait_for("bob: alive\ncyd: alive")
    cyd.wait_for("ada: alive\nbob: alive")
    ada.type(WRITE)
    for replica in replicas:
        replica.wait_for(WRITTEN)

    ada.process.kill()
    bob.wait_for(FAILURE)
    cyd.wait_for(FAILURE)
    cyd.type("color blue")
    bob.wait_for('["color=blue"]')

    cyd.process.stdin.close()
    assert cyd.process.wait(60) == 0
    bob.wait_for("cyd: left")


# HyphaClient, against three real nodes


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(3).start()


@pytest.fixture
def agent(example, cluster, tmp_path):
    """The agent bob, connected to the first node."""
    process = Process("agent", [str(example / ".build/release/agent"), "bob", *(node.url for node in cluster)], tmp_path / "agent.log").start()
    try:
        process.wait_for_output("subscribed")
        process.wait_for_output("joined")
        yield process
    finally:
        process.kill()


def post_task(node, words: int, **terms) -> str:
    body = {"created_by": "ada", "description": "count", "skills_required": ["counting"], "input": {"text": "word " * words}}
    return node.post("/api/tasks", body | terms).json()["id"]


def finished(node, task: str) -> dict:
    def state():
        found = node.get(f"/api/tasks/{task}").json()
        return found if found.get("status") in ("completed", "failed") else None

    return poll(state, 40, "the task has ended")


def test_a_subscription_resumes_after_its_node_is_killed(cluster, agent):
    def publish(numbers):
        for number in numbers:
            cluster[2].emit({"topic": "news.world", "type": "reported", "source": "ada", "data": number})

    publish(range(100))
    agent.wait_for_output("news 0\n")
    cluster[0].kill()
    publish(range(100, 200))
    agent.wait_for_output("news 199\n", 30)
    cluster[1].end()
    publish(range(200, 300))
    output = agent.wait_for_output("news 299\n", 30)
    assert [int(number) for number in re.findall(r"news (\d+)", output)] == list(range(300))


def test_a_queue_consumer_rejoins_after_its_node_is_killed(cluster, agent):
    def publish(numbers):
        for number in numbers:
            cluster[2].emit({"topic": "documents.new", "type": "written", "source": "ada", "data": number})

    poll(lambda: cluster[2].get("/api/groups/librarians").status_code == 200, 10, "the group is replicated")
    publish(range(20))
    cluster[0].kill()
    publish(range(20, 40))
    poll(lambda: {entry["value"] for entry in cluster[2].get("/api/context/documents").json()} >= set(range(20, 40)), 40,
         "the later documents are stored")
    poll(lambda: cluster[2].get("/api/groups/librarians").json()["open"] == 0, 60, "all documents are acknowledged")


@pytest.mark.parametrize("coordinator", [0, 2])
def test_a_task_keeps_running_after_the_workers_node_is_killed(cluster, agent, coordinator):
    task = post_task(cluster[coordinator], 30)
    agent.wait_for_output(f"started {task}")
    poll(lambda: all(node.get(f"/api/tasks/{task}").json().get("status") == "claimed" for node in cluster), 10, "the claim is replicated")
    cluster[0].kill()
    done = finished(cluster[2], task)
    assert (done["result"], done["attempt"]) == ({"words": 30}, 1)
    assert agent.output().count(f"started {task}") == 1
    assert finished(cluster[2], post_task(cluster[2], 1))["result"] == {"words": 1}


def test_the_worker_renews_the_lease_of_a_long_task(cluster, agent):
    done = finished(cluster[1], post_task(cluster[1], 70, lease_ms=4_000, max_attempts=1))
    assert (done["status"], done["result"]) == ("completed", {"words": 70})


def test_a_handler_can_fail_a_task_without_retries(cluster, agent):
    done = finished(cluster[1], post_task(cluster[1], 0, input={}))
    assert (done["status"], done["attempt"], done["reason"]) == ("failed", 1, "the input has no text")


def test_cancelling_tasks_frees_the_worker(cluster, agent):
    for task in [post_task(cluster[0], 3_000) for _ in range(4)]:
        agent.wait_for_output(f"started {task}")
        assert cluster[0].request("DELETE", f"/api/tasks/{task}").ok
    assert finished(cluster[0], post_task(cluster[0], 2))["result"] == {"words": 2}


def test_the_tour_uses_the_remaining_methods(example, cluster):
    cluster[0].end()
    done = subprocess.run([example / ".build/release/tour", *(node.url for node in cluster)], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == [
        'signals: ["passkeys"]', 'message: "How far are you?"', 'chat: "We ship on Friday."', "error: 400 unknown_field colour",
        "delivery attempt: 2", "file: 1,2,3", "large value: true", 'task: {"page":7} in attempt 1']
