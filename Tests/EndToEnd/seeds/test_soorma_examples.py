"""The Python samples of Soorma's architecture (seed 004), on its unmodified SDK. programs/soorma_examples.py has the agents."""

import json
import queue
import subprocess
import threading
import uuid

import pytest

from support import environments
from support.across import Across, pick
from support.cluster import SUITE, Cluster, clean_environment, poll
from support.sdk import VERSIONS

GROUPS = {f"soorma/{name}/action-requests" for name in ("scales", "printer", "desk", "garage", "mover")} | {
    f"soorma/{name}/action-results" for name in ("desk", "customer")}


class Agents:
    """The process with the agents, and its cluster."""

    def __init__(self, python: str, cluster: Cluster):
        self.cluster, self.errors, self.lines = cluster, cluster.directory / "agents.log", queue.SimpleQueue()
        with open(self.errors, "w") as errors:
            self.process = subprocess.Popen([python, "-P", SUITE / "programs/soorma_examples.py", *(node.url for node in cluster)], text=True,
                                            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, env=clean_environment(NO_PROXY="*"))
        threading.Thread(target=lambda: [self.lines.put(line) for line in self.process.stdout], daemon=True).start()

    def read(self, seconds: float):
        try:
            return json.loads(self.lines.get(timeout=seconds))
        except queue.Empty:
            raise AssertionError(f"the agents have printed nothing; their errors:\n{self.errors.read_text()[-4000:]}") from None

    def request(self, event_type: str, **data) -> dict:
        """Sends a request, and returns the data of its response event. SDK 0.7.7 responds with `task_id` as the correlation id."""
        task = f"req-{uuid.uuid4()}"
        print(json.dumps([event_type, data | {"task_id": task}]), file=self.process.stdin, flush=True)
        response = self.read(20)
        assert (response["type"], response["correlation_id"]) == (f"{event_type}.done", task)
        return response["data"]


@pytest.fixture(scope="module", params=VERSIONS)
def agents(request, tmp_path_factory):
    python = environments.require(f"soorma-{request.param}")
    cluster = Cluster(3, tmp_path_factory.mktemp("soorma"))
    try:
        agents = Agents(python, cluster.start())
        try:
            agents.read(90)
            for node in cluster:
                poll(lambda: GROUPS <= {it["group"] for it in node.get("/api/groups").json()}, 20, f"{node.name} knows all groups")
            yield agents
        finally:
            agents.process.kill()
            agents.process.wait(10)
    finally:
        cluster.stop()


def test_a_worker_registers_itself_and_its_events(agents):
    api = Across(agents.cluster)
    [printer] = poll(lambda: api.get("/v1/agents?name=printer")["agents"], 10, "the worker is registered")
    assert "label.print" in printer["consumedEvents"] and "label.ready" in printer["producedEvents"]
    for name, topic, field in ("label.print", "action-requests", "street"), ("label.ready", "action-results", "label"):
        [event] = poll(lambda: api.get(f"/v1/events?event_name={name}")["events"], 10, f"{name} is registered")
        assert pick(event, ["topic", "description"]) == {"topic": topic, "description": f"Has a {field}"}
        assert event["payloadSchema"]["required"] == [field]


def test_a_tool_publishes_its_return_value(agents):
    assert agents.request("parcel.weigh", items=[120, 30, 5])["result"] == {"grams": 155}


def test_a_worker_completes_a_request_with_the_response_event_of_the_caller(agents):
    assert agents.request("label.print", street="Mill Lane")["result"] == {"label": "MILL LANE"}


@pytest.mark.parametrize(("day", "result"), [("monday", {"status": "hired", "customer": "Ines", "ticket": "ticket for monday-van"}),
                                             ("sunday", {"status": "sold out"})], ids=["success", "failure"])
def test_a_worker_saves_its_task_delegates_and_resumes(agents, day, result):
    assert agents.request("van.hire", customer="Ines", day=day)["result"] == result


def test_a_worker_delegates_in_parallel(agents):
    assert agents.request("van.compare")["result"] == {"prices": [40, 70]}


def test_semantic_working_and_episodic_memory_are_shared(agents):
    plan = str(uuid.uuid4())
    agents.request("notes.write", plan=plan)
    assert agents.request("notes.read", plan=plan)["result"] == {
        "knowledge": [["Pianos need four porters", {"source": "handbook"}]], "working": {"number": 3}, "history": [["user", "Is there a lift?"]]}


def test_the_tasks_of_a_plan_run_in_the_order_of_their_dependencies(agents):
    response = agents.request("move.house", town="Ely")
    assert pick(response["response"], ["status", "output"]) == {"status": "completed", "output": {"step": "unload"}}, response
    assert response["done"] == [["printer", "pack"], ["desk", "drive"], ["garage", "unload"]]
