"""A retired agent stops working. `hypha run` starts it again only when its file changes."""

import os
import signal
import subprocess
import sys

import pytest

from support.agents import Worker, introduce, sessions
from support.cluster import clean_environment, poll
from support.folders import Folder
from support.world import call, exists

PAIR = """
import os
from hypha_cluster import agent

@agent
def ada(_):
    return os.getpid()

@agent
def bob(_):
    return os.getpid()
"""


@pytest.fixture
def node(make_cluster):
    return make_cluster(1).start()[0]


@pytest.fixture
def folder(tmp_path, node):
    made = Folder(tmp_path / "agents", [node])
    yield made
    made.stop()


def retire(node, agent: str):
    """Retires an agent that has a worker, and waits until the worker has disconnected."""
    poll(lambda: sessions(node, agent), 30, f"{agent} is connected")
    call(node, "DELETE", f"/api/agents/{agent}")
    poll(lambda: not sessions(node, agent), 10, f"{agent} has disconnected")


def is_absent(node, agent: str) -> bool:
    return not exists(node, f"/api/agents/{agent}") and not sessions(node, agent)


def test_the_workers_of_a_retired_agent_are_notified_at_every_node(three):
    introduce(three[0], "ada")
    workers = [Worker(node, "ada") for node in three]
    call(three[0], "DELETE", "/api/agents/ada")
    for worker in workers:
        with worker.socket:
            assert worker.receive(10) == {"type": "retired"}


def test_a_retired_program_starts_again_only_when_its_own_file_changes(node, folder):
    folder.add("ada", "#!/bin/sh\necho 1")
    assert folder.ask(node, "ada", None) == 1
    retire(node, "ada")
    folder.add("bob", "#!/bin/sh\necho 2")
    assert folder.ask(node, "bob", None) == 2
    assert is_absent(node, "ada") and "was retired" in folder.log.read_text()
    folder.add("ada", "#!/bin/sh\necho 33")
    assert folder.ask(node, "ada", None) == 33


def test_one_agent_of_a_python_file_stays_retired_after_a_crash(node, folder):
    folder.add("pair.py", PAIR)
    pid = folder.ask(node, "bob", None, wait_ms=30_000)
    retire(node, "ada")
    assert folder.ask(node, "bob", None) == pid, "the other agent continues in the same process"
    os.kill(pid, signal.SIGKILL)
    assert folder.ask(node, "bob", None, wait_ms=30_000) != pid
    assert is_absent(node, "ada")

    retire(node, "bob")
    folder.add("pair.py", PAIR + "# changed\n")
    assert folder.ask(node, "ada", None, wait_ms=30_000) == folder.ask(node, "bob", None)


def test_a_python_worker_returns_when_its_last_agent_is_retired(node):
    program = PAIR + "from hypha_cluster import run\nrun(ada, bob)"
    worker = subprocess.Popen([sys.executable, "-c", program], env=clean_environment(HYPHA_NODES=node.url), stderr=subprocess.PIPE, text=True)
    try:
        retire(node, "ada")
        assert call(node, "POST", "/api/agents/bob/execute?wait_ms=20000", {"input": None})["output"] == worker.pid
        retire(node, "bob")
        errors = worker.communicate(timeout=30)[1]
        assert worker.returncode == 0 and "bob was retired" in errors and "Traceback" not in errors, errors
    finally:
        worker.kill()
    assert is_absent(node, "ada") and is_absent(node, "bob")


def test_a_python_worker_that_is_retired_during_its_handshake_does_not_register_again(node):
    program = PAIR + """
import httpx
from hypha_cluster import run, _transport

shake_hands = _transport.Session._shake_hands

async def retire_first(session, socket, commands):
    _transport.Session._shake_hands = shake_hands
    httpx.delete(os.environ["HYPHA_NODES"] + "/api/agents/ada", trust_env=False).raise_for_status()
    await socket.wait_closed()
    return await shake_hands(session, socket, commands)

_transport.Session._shake_hands = retire_first
run(ada)
"""
    worker = subprocess.run([sys.executable, "-c", program], env=clean_environment(HYPHA_NODES=node.url), capture_output=True, text=True, timeout=30)
    assert worker.returncode == 0 and "ada was retired" in worker.stderr, worker.stderr
    assert is_absent(node, "ada")


@pytest.mark.parametrize("file, text", [
    ("slow", "#!/bin/sh\ntouch began; until test -e go; do sleep 0.1; done; echo 7"),
    ("slow.py", "import os, time\nfrom hypha_cluster import agent\n\n@agent\ndef slow(_):\n    open('began', 'w').close()\n"
                "    while not os.path.exists('go'):\n        time.sleep(0.1)\n    return 7\n"),
], ids=["program", "python"])
def test_a_retired_agent_finishes_its_step(node, folder, tmp_path, file, text):
    folder.add(file, text)
    poll(lambda: sessions(node, "slow"), 30, "slow is connected")
    execution = call(node, "POST", "/api/agents/slow/execute?wait_ms=0", {"input": None})["id"]
    poll((tmp_path / "agents/began").exists, 30, "the step has begun")
    retire(node, "slow")
    (tmp_path / "agents/go").touch()
    assert call(node, "GET", f"/api/executions/{execution}?wait_ms=20000")["output"] == 7
    assert is_absent(node, "slow")
