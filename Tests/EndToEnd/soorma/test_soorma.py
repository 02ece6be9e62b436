"""A tool, a worker that delegates in parallel, and a planner, all on the unmodified Soorma SDK and each at a different
node.

`HYPHA_SOORMA_TASKS` sets the number of tasks per test, and `HYPHA_SOORMA_IN_FLIGHT` how many run concurrently.
"""

import collections
import time

import pytest

from programs.soorma_agents import GOAL_DONE, TASK_DONE, TENANT, USER
from support.cluster import poll
from support.sdk import NODE_NAMES, NODES, Stage, names_of, settled, wait_all, work
from support.soorma_load import IN_FLIGHT, SECONDS, TASKS, check_invocations

GOALS = max(2, TASKS // 20)


@pytest.mark.parametrize("version, durable", NODES, ids=NODE_NAMES)
def test_agents_at_different_nodes_complete_all_tasks(make_cluster, tmp_path, version, durable):
    cluster = make_cluster(3, durable=durable).start()
    items = work(TASKS, GOALS)
    with Stage(version, tmp_path) as stage:
        tool = stage.add("tool", cluster.url(0))
        worker = stage.add("worker", cluster.url(1))
        planner = stage.add("planner", cluster.url(2))
        listener = stage.add("listener", cluster.url(2))
        client = stage.add("client", cluster.url(0))
        stage.wait_started(cluster)
        began = time.monotonic()
        client.send({"publish": items, "in_flight": IN_FLIGHT})
        wait_all(client, items, SECONDS)
        seconds = time.monotonic() - began
        settled(stage)
        print(f"soorma-core {version}: {TASKS} tasks and {GOALS} plans in {seconds:.1f} s")

        # Each task and each plan is completed once, as the client and the listener's group see it.
        assert listener.ids("heard", type=TASK_DONE) == names_of(items, "task", "goal"), "tasks, those of plans too"
        assert listener.ids("heard", type=GOAL_DONE) == names_of(items, "goal")
        assert worker.ids("began") == worker.ids("completed") == names_of(items, "task", "goal")
        assert planner.ids("began") == planner.ids("completed") == names_of(items, "goal")
        check_invocations(listener, tool, [worker])
        # No group is given an event twice.
        events = collections.Counter(line["event"] for line in listener.read() if line["did"] == "heard")
        assert set(events.values()) == {1}
        for program in stage.programs:
            assert not program.output("", "ERROR"), program.output("", "ERROR")[:5]
            assert len(program.output("Connecting to SSE stream")) == 1, "no agent reconnects"

        # At every node, no task remains open and every plan has ended.
        for node in cluster:
            headers = {"X-Tenant-ID": TENANT, "X-User-ID": USER} if version == "0.7.7" else {}
            for _, id in items[-5:]:
                poll(lambda: node.get(f"/v1/memory/task-context/{id}", headers=headers).status_code == 404, 10, "gone")
            for id in names_of(items, "goal"):
                def over():
                    plan = node.get(f"/v1/memory/plan-context/{id}", headers=headers).json()
                    return plan["state"]["status"] == "completed" and plan["currentState"] == "done"
                poll(over, 10, f"{node.name} has plan {id} as completed")
