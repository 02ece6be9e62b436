"""A message that was accepted is received, or reported as unread (docs/reference/journal.md#warnings)."""

import pytest
from hypha_cluster.testing import LocalCluster, eventually

from support.cluster import poll
from support.journal import Holder, begin
from support.world import call


def unread(view: dict) -> list[tuple]:
    return [(it.get("task_id"), it["message_ids"]) for it in view.get("warnings", []) if it["code"] == "unread_message"]


@pytest.mark.parametrize("recipient", ["task", "step", "execution"])
def test_work_that_ends_with_unread_messages_has_a_warning_also_on_the_disk(make_cluster, recipient):
    node = make_cluster(1, extra=("--documents-bytes", "1MiB"), durable=True).start()[0]
    holder = (Holder.of_task if recipient == "task" else Holder.of_step)(node)
    path = f"/api/executions/{holder.execution}" if recipient == "execution" else f"/api/tasks/{holder.id}"
    for id in "read", "second", "third":
        call(node, "POST", f"{path}/messages", {"id": id, "topic": "orders"})
    holder.append(begin("receive", "receive#1", topic="orders"))
    holder.collect()
    assert unread(call(node, "GET", path)) == []
    holder.complete("word " * 4_000)
    poll(lambda: node.metric("hypha_documents_bytes") < 20_000, 60, "the work has moved")
    [listed] = call(node, "GET", "/api/tasks" if recipient == "task" else "/api/executions")
    assert unread(listed) == unread(call(node, "GET", path)) == [(None if recipient == "execution" else holder.id, ["second", "third"])]
    assert "2 unread messages (topics: orders)" in listed["warnings"][0]["message"]


def test_a_message_from_the_other_side_of_a_partition_is_reported(tmp_path):
    with LocalCluster(tmp_path, flags=["--documents-bytes", "1MiB"]) as cluster:
        left, right = cluster.nodes[0].client("ada"), cluster.nodes[2].client("ada")
        steps = [{"id": "run", "agent_id": "ada"}]
        left.request("PUT", "/api/agents/ada", {})
        left.request("PUT", "/api/workflows/inner", {"steps": steps})
        left.request("POST", "/api/tasks", {"id": "t", "description": "work"})
        left.request("POST", "/api/executions?wait_ms=0", {"id": "e", "steps": steps})
        left.request("POST", "/api/executions?wait_ms=0", {"id": "outer", "steps": [{"id": "child", "workflow": "inner"}]})
        eventually(lambda: right.request("GET", "/api/executions?parent_id=outer"), "the child has started")
        cluster.partition([cluster.nodes[2]])
        # The start that ends first counts, so the other one loses its message.
        for side, input in (left, 1), (right, 2):
            side.request("POST", "/api/executions?wait_ms=0", {"id": "twice", "steps": steps, "input": input})
        for _ in range(4):
            [task] = left.request("POST", "/api/tasks/claim", {"wait_ms": 20_000})
            left.request("POST", f"/api/tasks/{task['id']}/complete", {"token": task["token"], "result": "word " * 14_000})
        paths = ["/api/tasks/t", "/api/executions/e", "/api/executions/twice", "/api/executions/outer"]
        for path in paths:
            right.request("POST", f"{path}/messages", {"id": "late"})
        cluster.heal()
        for side in left, right:
            for path, code in zip(paths, ["unread_message"] * 3 + ["child"]):
                eventually(
                    lambda side=side, path=path, code=code: code in [it["code"] for it in side.request("GET", path).get("warnings", [])],
                    f"{path} has the warning",
                )
