"""The examples of Powerhouse's architecture (seed 001). The classes in programs/powerhouse run under `hypha run`."""

import json
import uuid

import pytest

from support.across import Across, instant, iso_time, pick
from support.cluster import SUITE, poll
from support.folders import Folder
from support.provider import Provider, chunk

CLASSES = sorted((SUITE / "programs/powerhouse").glob("*.py"))
TASK = "Survey the pond"


@pytest.fixture(scope="module")
def provider():
    provider = Provider()
    yield provider
    provider.stop()


@pytest.fixture(scope="module")
def folder(three, provider, tmp_path_factory):
    models = {"providers": {"local": {"url": provider.url}}, "models": {"default": "local/big"}}
    files = {path.name: path.read_text() for path in CLASSES} | {"llm.json": json.dumps(models)}
    folder = Folder(tmp_path_factory.mktemp("powerhouse") / "agents", three, files=files)
    try:
        for node in three:
            def ready():
                connected = {it["agent_id"] for it in node.get("/api/presence").json()}
                return connected >= {path.stem for path in CLASSES} and node.metric("hypha_model_gateways")
            poll(ready, 60, f"all agents and the gateway are connected; see {folder.log}", every=0.1)
        yield folder
    finally:
        folder.stop()


def run(api: Across, agents: list[str], input=TASK, **more) -> dict:
    """Runs agents, and returns the execution as another node has stored it."""
    execution = api.post("/api/executions?wait_ms=15000", {"agents": agents, "input": input} | more)
    # A run completes even if its agents fail.
    assert execution["status"] == "completed" and not any(step["error"] for step in execution["steps"]), execution
    return api.get(f"/api/executions/{execution['id']}?wait_ms=10000")


def success(agent: str, output) -> dict:
    return {"agent": agent, "output": output, "status": "success"}


def streamed(api: Across, task: str) -> str:
    events = api.get(f"/api/events/topic/hypha.tasks.{task}.output")
    return "".join(event["data"]["text"] for event in sorted(events, key=lambda event: event["stamp"]))


# The registry, the message bus and shared context

def test_an_agent_record_is_registered_and_found_by_capability(api):
    fields = {"name": "heron", "agent_type": "react", "capabilities": ["fishing", "wading"], "status": "active"}
    before = iso_time(seconds=-1)
    api.post("/compat/registry/agents", fields | {"last_heartbeat": iso_time(), "message_count": 17})
    stored = api.get("/compat/registry/agents/heron")
    assert pick(stored, fields) == fields
    assert instant(stored["last_heartbeat"]) >= instant(before) and isinstance(stored["message_count"], int)
    assert [it["agent_id"] for it in api.get("/api/agents?capability=wading")] == ["heron"]


def test_the_least_busy_agent_has_the_fewest_waiting_messages(api):
    api.register("newt", "toad", capabilities=["croaking"])
    for busy, idle in ("newt", "toad"), ("toad", "newt"):
        api.post("/api/bus/messages", {"sender": "heron", "receiver": busy, "message_type": "query", "content": "Any flies?"})
        assert api.get("/api/least-busy-agent?capability=croaking")["agent_id"] == idle
        api.take(busy)


def test_direct_messages_and_broadcasts_are_queued_by_priority(api):
    for receiver, priority in ("carp", 1), ("pike", 1), ("carp", 9), ("broadcast", 5):
        api.post("/api/bus/messages", {"sender": "otter", "receiver": receiver, "message_type": "notification", "content": priority, "priority": priority})
    assert [[it["content"] for it in api.take(agent)] for agent in ("carp", "pike")] == [[9, 5, 1], [5, 1]]
    assert {1, 9} <= {it["content"] for it in api.get("/api/bus/history?agent_id=carp")}


def test_global_state_has_a_history_and_can_be_watched(api):
    state = {"task": TASK, "run_id": str(uuid.uuid4()), "status": "running"}
    for key, value in state.items():
        api.put(f"/api/context/global/{key}", {"value": value}, agent="otter")
    assert {key: api.get(f"/api/context/global/{key}", agent="carp")["value"] for key in state} == state
    with api.reader.get("/api/context/global/watch", stream=True) as stream:
        api.put("/api/context/global/status", {"value": "completed"}, agent="otter")
        events = (json.loads(line[5:]) for line in stream.iter_lines(chunk_size=1) if line.startswith(b"data:") and b"ContextChanged" in line)
        assert pick(next(events)["data"], ["key", "new_value"]) == {"key": "status", "new_value": "completed"}
        assert api.reader.get("/api/context/global/status").json()["value"] == "completed"
    assert [it["new_value"] for it in api.get("/api/context/global/history?key=status")] == ["completed", "running"]


def test_each_agent_has_a_private_namespace(api):
    states = {"agent_1": {"memory": {"depth": 2}, "internal_state": {"mood": "calm"}}, "agent_2": {"cache": {"reeds": 40}}}
    for agent, state in states.items():
        for key, value in state.items():
            api.put(f"/api/context/agent.{agent}/{key}", {"value": value}, agent=agent)
    token = api.post("/api/access/tokens?ack=mem:3", {"subject": "agent_1", "roles": ["agent"]})["token"]
    own, other = [api.reader.get(f"/api/context/agent.{agent}", headers={"Authorization": f"Bearer {token}"}) for agent in states]
    assert {it["key"]: it["value"] for it in own.json()} == states["agent_1"]
    assert other.status_code == 403


# Classes

def test_classes_in_a_folder_are_discovered_with_their_capabilities(api, folder):
    manifest = api.get("/api/agents/surveyor")
    assert pick(manifest, ["capabilities", "agent_type", "description"]) == {
        "capabilities": ["counting", "surveying"], "agent_type": "Surveyor", "description": "Counts the animals in a pond."}


def test_a_pipeline_of_two_classes(api, folder):
    execution = run(api, ["surveyor", "reporter"], mode="sequential", labels={"project_id": "wetlands"})
    assert execution["output"] == {
        "task": TASK, "input": TASK, "run_id": execution["id"], "state": {"visits": 1},
        "outputs": [success("surveyor", {"task": TASK, "frogs": 12})]}
    assert [it["id"] for it in api.get("/api/executions?label=project_id=wetlands")] == [execution["id"]]


def test_state_passes_through_a_run_and_not_to_the_next(api, folder):
    for _ in range(2):
        seen = run(api, ["surveyor", "surveyor", "reporter", "reporter"])["step_results"]
        # The reporter removes the key.
        assert [seen[step]["state"] for step in ("agent3", "agent4")] == [{"visits": 2}, {}]
        assert [it["agent"] for it in seen["agent4"]["outputs"]] == ["surveyor", "surveyor", "reporter"]


def test_a_fork_receives_the_outputs_and_the_state_of_the_original(api, folder):
    original = run(api, ["surveyor", "reporter"])
    fork = api.post(f"/api/executions/{original['id']}/fork", {"from": "agent2"})
    assert api.get(f"/api/executions/{fork['id']}?wait_ms=10000")["output"] == original["output"] | {"run_id": fork["id"]}


@pytest.mark.parametrize(("input", "task"), [(TASK, TASK), ({"task": TASK, "depth": 2}, TASK), ({"depth": 2}, '{"depth": 2}')])
def test_a_class_gets_the_same_task_alone_and_in_a_run(api, folder, input, task):
    for output in run(api, ["reporter"], input)["output"], api.post("/api/agents/reporter/execute", {"input": input})["output"]:
        assert pick(output, ["task", "input", "outputs", "state"]) == {"task": task, "input": input, "outputs": [], "state": {}}


def test_parallel_agents_get_the_task_and_no_outputs(api, folder):
    output = run(api, ["surveyor", "reporter"], mode="parallel")["output"]
    assert output["agent1"] == {"task": TASK, "frogs": 12}
    assert pick(output["agent2"], ["task", "outputs", "state"]) == {"task": TASK, "outputs": [], "state": {}}


def test_an_aggregator_gets_the_outputs_of_parallel_agents(api, folder):
    steps = [{"id": "left", "agent_id": "surveyor"}, {"id": "right", "agent_id": "dispatcher"},
             {"id": "both", "agent_id": "reporter", "depends_on": ["left", "right"]}]
    output = api.post("/api/executions", {"steps": steps, "input": TASK})["output"]
    assert ([it["agent"] for it in output["outputs"]], output["state"]) == (["surveyor", "dispatcher"], {"visits": 1})


@pytest.mark.parametrize(("task", "chosen"), [(TASK, "surveyor"), ("Write it up", "reporter")])
def test_an_adaptive_run_continues_with_the_agent_that_a_result_names(api, folder, task, chosen):
    execution = run(api, ["dispatcher", "surveyor", "reporter"], task, mode="adaptive")
    assert [step["agent_id"] for step in execution["steps"] if step["status"] == "completed"] == ["dispatcher", chosen]
    assert execution["step_results"]["agent2"]["task"] == task


def test_a_failed_agent_is_retried_and_the_run_continues_without_it(api, folder):
    steps = [{"id": "count", "agent_id": "surveyor", "retry": {"attempts": 2, "delays_ms": [10]}, "on_fail": "continue"},
             {"id": "report", "agent_id": "reporter", "depends_on": ["count"]}]
    execution = api.post("/api/executions", {"steps": steps, "input": "Survey the desert"})
    [failure] = execution["output"]["outputs"]
    assert pick(failure, ["agent", "output", "status"]) == {"agent": "surveyor", "output": None, "status": "error"}
    assert "there is no pond" in failure["error"]
    assert (execution["steps"][0]["attempt"], execution["output"]["state"]) == (2, {})


def test_a_class_sends_a_message_of_its_own_type_and_shares_state(api, folder):
    execution = api.post("/api/executions", {"steps": [{"id": "send", "agent_id": "messenger", "retry": {"attempts": 1}}], "input": TASK})
    assert execution["status"] == "completed", execution["error"]
    api.get(f"/api/executions/{execution['id']}?wait_ms=10000")
    [message] = [it for it in api.get("/api/bus/history?agent_id=warden") if it["receiver"] == "warden"]
    expected = {"sender": "messenger", "message_type": "sighting", "content": {"about": TASK}, "run_id": execution["id"]}
    assert pick(message, expected) == expected
    assert api.get("/api/context/global/last_sighting")["value"] == TASK


def test_a_class_invokes_a_model(api, folder, provider):
    output = run(api, ["narrator"], {"task": TASK, "stream": False})["output"]
    assert output == {"text": f"You said: {TASK}", "tokens": 15, "finish_reason": "stop"}
    assert provider.seen[-1].body["messages"][0] == {"role": "system", "content": "Be brief."}


def test_a_class_counts_tokens(api, folder):
    short, long = (run(api, ["narrator"], {"task": f"{TASK}. " * times, "count": True})["output"] for times in (1, 100))
    assert 0 < short < 50 and 300 < long < 1_000


def test_a_class_streams_a_reply_to_the_output_of_its_task(api, folder):
    task = "Survey\u2028the pond"
    execution = run(api, ["narrator"], {"task": task, "stream": True})
    assert execution["output"] == ["You ", "said: ", "Survey\u2028the ", "pond"]
    poll(lambda: streamed(api, execution["steps"][0]["task_id"]) == f"You said: {task}", 10, "the task has the whole reply as its output")


def test_a_piece_is_streamed_before_the_reply_ends_and_a_broken_stream_fails(api, folder, provider):
    execution, seen = str(uuid.uuid4()), []

    def reply(_):
        yield chunk({"content": "The pond"})
        seen.append(poll(lambda: streamed(Across([api.reader]), f"{execution}:tell"), 10, "the first piece has arrived"))
        yield None

    provider.plan.append(reply)
    steps = [{"id": "tell", "agent_id": "narrator", "retry": {"attempts": 1}}]
    failed = api.post("/api/executions", {"id": execution, "steps": steps, "input": {"task": TASK, "stream": True}})
    assert (seen, failed["status"]) == (["The pond"], "failed")
    assert "ModelError" in failed["error"]["message"]
