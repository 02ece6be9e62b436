"""A write that a client repeats has an id, and so takes effect once (docs/reference/retries.md)."""

import json
import subprocess
import uuid

import pytest
from hypha_cluster import Client, errors

from support.cluster import clean_environment, hypha_binary, poll
from support.commands import hypha, succeeded


def test_a_command_runs_its_workflow_once_although_its_node_stops(make_cluster):
    cluster = make_cluster(3).start()
    with Client(cluster[1].url, agent="ada") as client:
        client.request("PUT", "/api/workflows/pay", {"steps": [{"id": "pause", "wait": {"for_ms": 3_600_000}}]}, params={"ack": "mem:3"})
        environment = clean_environment(HYPHA_NODES=f"{cluster[0].url},{cluster[1].url}")
        with subprocess.Popen([hypha_binary(), "workflow", "run", "pay", "--json"], stdout=subprocess.PIPE, env=environment) as command:
            try:
                (execution,) = poll(lambda: client.request("GET", "/api/executions"), 30, "the execution has started")
                cluster[0].end()
                client.request("POST", f"/api/executions/{execution['id']}/cancel")
                shown = json.loads(command.communicate(timeout=30)[0])
            finally:
                command.kill()
        assert (shown["id"], shown["status"]) == (execution["id"], "cancelled")
        assert len(client.request("GET", "/api/executions")) == 1


def test_say_accepts_an_id_in_every_client(one, javascript):
    name, ids = f"chat{uuid.uuid4().hex}", [str(uuid.uuid4()) for _ in range(3)]
    with Client(one.url, agent="ada") as client:
        chat = client.chat(name, create=True)
        for _ in range(2):
            # Each try has another turn.
            with chat.turn():
                assert chat.say("python", id=ids[0]).id == ids[0]
            javascript([one], """
                await (await ada.chat(given.name)).say("javascript", { id: given.id });
                await ada.close();
            """, name=name, id=ids[1])
            succeeded(hypha("chat", "say", name, "swift", "--id", ids[2], "--agent", "ada", "--node", one.url))
        assert [(message.id, message.content) for message in chat.read()] == list(zip(ids, ["python", "javascript", "swift"]))
        with pytest.raises(errors.Conflict):
            chat.say("another text", id=ids[0])
        with pytest.raises(errors.InvalidRequest, match="id"):
            chat.say("text", id="first")
