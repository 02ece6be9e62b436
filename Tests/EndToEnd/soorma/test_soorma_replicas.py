"""Two replicas of an unmodified Soorma SDK worker share tasks across nodes, and one takes over when the other is
killed.

A task may then run twice, but no subtask gets two results.
"""

import pytest

from programs.soorma_agents import TASK_DONE
from support.cluster import poll
from support.sdk import NODE_NAMES, NODES, VERSIONS, Stage, names_of, parts_of, settled, wait_all, work
from support.soorma_load import IN_FLIGHT, SECONDS, TASKS, check_invocations


@pytest.mark.parametrize("version", VERSIONS)
def test_two_replicas_share_the_tasks(make_cluster, tmp_path, version):
    """As the SDK documents, the replica that receives a task's last result also sees the earlier results."""
    cluster = make_cluster(3).start()
    items = work(max(50, TASKS // 4))
    with Stage(version, tmp_path) as stage:
        tool = stage.add("tool", cluster.url(2))
        workers = [stage.add("worker", cluster.url(n)) for n in range(2)]
        listener = stage.add("listener", cluster.url(2))
        client = stage.add("client", cluster.url(1))
        stage.wait_started(cluster)
        client.send({"publish": items, "in_flight": IN_FLIGHT})
        wait_all(client, items, SECONDS)
        settled(stage)
        shares = [worker.ids("began") for worker in workers]
        print(f"soorma-core {version}: {len(items)} tasks, {[len(share) for share in shares]} of them by each replica")
        assert all(shares) and shares[0] + shares[1] == names_of(items, "task")
        assert listener.ids("heard", type=TASK_DONE) == names_of(items, "task")
        check_invocations(listener, tool, workers)


@pytest.mark.soak
@pytest.mark.parametrize("version, durable", NODES, ids=NODE_NAMES)
def test_a_replica_of_the_worker_is_killed(make_cluster, tmp_path, version, durable):
    cluster = make_cluster(3, durable=durable).start()
    items = work(TASKS)
    with Stage(version, tmp_path) as stage:
        tool = stage.add("tool", cluster.url(2))
        victim = stage.add("worker", cluster.url(0), looks_again=True)
        heir = stage.add("worker", cluster.url(1), looks_again=True)
        listener = stage.add("listener", cluster.url(2))
        client = stage.add("client", cluster.url(1))
        stage.wait_started(cluster)
        client.send({"publish": items, "in_flight": IN_FLIGHT})
        poll(lambda: len(victim.ids("completed")) >= TASKS / 8, SECONDS, "both replicas work", every=0.02)
        victim.kill()
        wait_all(client, items, SECONDS)
        settled(stage)

        done = listener.ids("heard", type=TASK_DONE)
        assert done.keys() == names_of(items, "task").keys(), "every task is completed"
        begun = victim.ids("began") + heir.ids("began")
        twice = [id for id, count in begun.items() if count > 1]
        inherited = victim.ids("began").keys() & heir.ids("completed").keys()
        print(f"soorma-core {version}: {TASKS} tasks; the killed worker completed {len(victim.ids('completed'))}, the "
              f"other {len(heir.ids('completed'))}, {len(inherited)} of them begun by the killed one; begun twice "
              f"{len(twice)}, completed twice {sum(count > 1 for count in done.values())}; looked again "
              f"{len(heir.ids('looked again'))}")
        assert heir.ids("completed") and victim.ids("completed"), "both had their share"
        check_invocations(listener, tool, [victim, heir])
        # Only tasks of the killed replica may run twice.
        parts = parts_of(listener)
        kept = victim.ids("began").keys() | {parts[id] for id in victim.ids("resumed")}
        assert set(twice) <= kept
        assert {id for id, count in done.items() if count > 1} <= kept

