"""Durable functions under `hypha run`: new versions, crashes, and functions that refuse to stop."""

import subprocess
import sys
import textwrap

import pytest
from hypha_cluster.testing import eventually

from support.cluster import clean_environment
from support.folders import Folder

HEADER = """
import asyncio, os, time
from hypha_cluster import *

def note(text: str) -> None:
    with open("_ledger", "a") as file:
        file.write(text + "\\n")
"""


class Machine(Folder):
    def deploy(self, code: str) -> "Machine":
        """Saves a version, and waits until it takes tasks."""
        count = self.log.read_text().count("takes tasks") + code.count("@agent") + code.count("@workflow")
        self.add("app.py", HEADER + textwrap.dedent(code))
        eventually(lambda: self.log.read_text().count("takes tasks") >= count, "the new version takes tasks")
        return self


@pytest.fixture
def machine(hypha_node, tmp_path_factory):
    machines = []

    def start(code: str, *flags: str) -> Machine:
        machines.append(Machine(tmp_path_factory.mktemp("machine") / "agents", hypha_node.nodes, *flags))
        return machines[-1].deploy(code)

    yield start
    for one in machines:
        one.process.kill()
        one.process.wait()
        print(one.log.read_text()[-5000:])


def wait_until_suspended(client, id: str, operation: str):
    eventually(lambda: any(operation in step.name for step in client.steps(id)) and client.task(f"{id}:run").status == "open",
               f"{id} is suspended")


def test_a_bad_deployment_pauses_executions_and_a_rollback_continues_them(hypha_node, machine):
    code = """
        @workflow
        async def order(id: str) -> str:
            await step(note, f"charge {id}")
            await step(len, "Write a confirmation.")
            parcel = await wait_for("parcels", correlation_id=id)
            return parcel.type
        """
    changes = {"bug": ("return parcel", "return parcle"), "mismatch": ("a confirmation", "a short confirmation")}
    client, folder = hypha_node.client, machine(code)
    for id in changes:
        wait_until_suspended(client, client.start("order", id, id=id).id, "wait_for")
    for id, change in changes.items():
        folder.deploy(code.replace(*change))
        client.publish("parcels", "sent", correlation_id=id)
        assert eventually(lambda: client.execution(id).failure, "it has paused").code == id
        assert client.execution(id).status == "paused"
    folder.deploy(code)
    assert [client.result(id, timeout=30) for id in changes] == ["sent", "sent"]
    assert folder.lines("_ledger") == ["charge bug", "charge mismatch"]


def test_executions_wait_for_the_new_version_during_a_rolling_deployment(hypha_node, machine):
    old = """
        @workflow
        async def signup(_: None) -> str:
            await wait_for("confirmed")
            return "old"
        """
    new = old.replace('return "old"', 'await step(note, "welcome"); return await receive()')
    client, second = hypha_node.client, machine(old)
    wait_until_suspended(client, client.start("signup", None, id="e").id, "wait_for")
    first = machine(new)
    client.publish("confirmed", "yes")
    wait_until_suspended(client, "e", "receive")
    first.stop()
    client.send_message("e", "new")
    eventually(lambda: client.execution("e").status == "paused", "the old version has refused it")
    second.deploy(new)
    assert client.result("e", timeout=30) == "new"
    assert first.lines("_ledger") + second.lines("_ledger") == ["welcome"]


def test_a_task_that_crashes_its_process_does_not_fail_its_neighbours(hypha_node, machine):
    client, good = hypha_node.client, ["a", "b", "c"]
    client.define_workflow("import", [{"id": "parse", "agent_id": "parse", "input": "{{input}}", "retry": {"attempts": 1}}])
    for name in ["bad", *good]:
        client.start("import", name, id=name)
    folder = machine("""
        @agent
        def parse(name: str) -> str:
            note(name)
            time.sleep(0.2 if name == "bad" else 0.6)
            if name == "bad":
                os.kill(os.getpid(), 9)
            return name
        """)
    assert [client.result(name, timeout=60) for name in good] == good
    assert max(map(folder.lines("_ledger").count, good)) <= 3


def test_a_function_that_refuses_to_unwind_costs_only_its_process(hypha_node, machine):
    client, folder = hypha_node.client, machine("""
        @workflow
        async def stubborn(_: None) -> str:
            try:
                return await receive()
            except BaseException:
                note("spinning")
                while True:
                    time.sleep(0.01)

        @agent
        async def neighbour(_) -> str:
            if not os.path.exists("_ledger"):
                note("begun")
                await asyncio.Event().wait()
            return "done"
        """, "--drain", "10m")
    task = client.post_task("work", to="neighbour", attempts=1)
    eventually(lambda: folder.lines("_ledger"), "the neighbour runs")
    for id in "woken", "dropped":
        wait_until_suspended(client, client.start("stubborn", None, id=id).id, "receive")
    client.send_message("woken", "text")
    assert client.result("woken", timeout=30) == "text"
    client.cancel("dropped", force=True)
    assert client.wait_for_task(task.id, timeout=60).result == "done"
    assert folder.lines("_ledger") == ["begun", "spinning"]


def test_a_question_is_in_the_inbox_and_its_answer_survives_a_crash(hypha_node, machine):
    client, folder = hypha_node.client_as("ann"), machine("""
        @agent
        def careful(_, task: Task) -> str:
            answer, is_first = task.ask("Refund B42?"), not os.path.exists("_ledger")
            note(answer)
            if is_first:
                os.kill(os.getpid(), 9)
            return answer
        """)
    task = client.post_task("refund", to="careful")
    [question] = eventually(lambda: list(client.approvals()), "the question is listed")
    assert (question.kind, question.question) == ("question", "Refund B42?")
    client.answer(question, "yes")
    assert client.wait_for_task(task.id, timeout=30).result == "yes" and folder.lines("_ledger") == ["yes", "yes"]


def test_the_version_depends_on_the_code_and_not_on_the_machine(tmp_path_factory):
    files = {"early.py": "A = 1\n", "tools/__init__.py": "", "tools/late.py": "from . import deep\n", "tools/deep.py": "B = 1\n",
             "app.py": "import early\nfrom hypha_cluster import *\n@workflow\ndef w(_):\n    from tools import late\nWorker(w)\nprint(w.version)\n"}

    def version(changes: dict[str, str]) -> str:
        folder = tmp_path_factory.mktemp("code")
        (folder / "tools").mkdir()
        for name, text in (files | changes).items():
            (folder / name).write_text(text)
        return subprocess.check_output([sys.executable, folder / "app.py"], env=clean_environment(), text=True)

    original = version({})
    assert version({"unused.py": "C = 1\n", "early.py": "A = 1\r\n"}) == original
    assert original not in (version({"early.py": "A = 2\n"}), version({"tools/deep.py": "B = 2\n"}))
