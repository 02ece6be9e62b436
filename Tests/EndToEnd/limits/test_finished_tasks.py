"""Finished tasks move to the disk, stay readable there, count for their poster, and can be deleted."""

from support.callers import Client
from support.cluster import poll
from support.commands import hypha, succeeded

RESULT = "word " * 4_000
SMALL = ["--documents-bytes", "1MiB"]
FUTURE = "2099-01-01T00:00:00Z"


def post(poster: Client, id: str):
    return poster.request("POST", "/api/tasks", {"id": id, "description": "summarize"})


def finish(poster: Client, worker: Client, id: str, result=RESULT) -> dict:
    assert post(poster, id).ok
    token = worker.ok("POST", f"/api/tasks/{id}/claim", {})["token"]
    return worker.ok("POST", f"/api/tasks/{id}/complete", {"token": token, "result": result})


def await_move(node, remaining: int):
    poll(lambda: node.metric("hypha_documents_bytes") < remaining, 20, "the results leave the memory")


def test_results_beyond_the_memory_survive_the_loss_of_their_coordinator(secured):
    cluster = secured(3, flags=SMALL, durable=True)
    ada, bob = cluster.agent("ada"), cluster.agent("bob")
    for number in range(60):
        finish(ada, bob, f"t{number}", f"{number} {RESULT}")
        await_move(cluster[0], 200_000)
    await_move(cluster[2], 55_000)
    cluster[0].kill()
    reader = ada.at(cluster[2])
    assert [task["result"] for task in reader.ok("GET", "/api/tasks")] == [f"{number} {RESULT}" for number in reversed(range(60))]
    again = post(reader, "t0")
    assert (again.status_code, again.json()["status"]) == (200, "completed")


def test_a_moved_task_is_the_same_after_a_restart_and_can_be_rated(secured):
    cluster = secured(flags=SMALL, durable=True)
    ada, bob = cluster.agent("ada"), cluster.agent("bob")
    task = finish(ada, bob, "t")
    await_move(cluster[0], len(RESULT))
    cluster.restart()
    assert ada.ok("GET", "/api/tasks/t") == task
    rated = ada.ok("POST", "/api/tasks/t/rate", {"rating": 1})
    assert (rated["rating"], rated["result"]) == (1, RESULT)


def test_a_full_share_refuses_the_poster_until_it_deletes_and_never_the_worker(secured):
    cluster = secured(flags=[*SMALL, "--blob-bytes", "1MiB"])
    ada, bob, cy = (cluster.agent(name) for name in ("ada", "bob", "cy"))
    for number in range(3):
        finish(ada, bob, f"t{number}", RESULT * 10)
        await_move(cluster[0], 100_000)
    refusal = post(ada, "more")
    assert refusal.status_code == 507 and "delete finished tasks" in refusal.text
    assert post(ada, "t0").status_code == 200
    finish(cy, bob, "other")
    assert ada.ok("DELETE", f"/api/tasks?end_at={FUTURE}") == {"deleted": 3, "has_more": False}
    assert post(ada, "more").status_code == 201
    assert cy.ok("GET", "/api/tasks/other")["result"] == RESULT


def test_only_the_poster_deletes_and_only_a_task_that_has_ended(secured):
    cluster = secured()
    ada, bob = cluster.agent("ada"), cluster.agent("bob")
    finish(ada, bob, "done")
    post(ada, "open")
    for caller, path, status in [(ada, "/done", 409), (bob, "?id=done", 403), (ada, "?id=open", 409), (ada, "", 400), (ada, "?id=no", 404)]:
        assert caller.request("DELETE", f"/api/tasks{path}").status_code == status, path
    assert ada.ok("DELETE", "/api/tasks?end_at=2020-01-01T00:00:00Z")["deleted"] == 0
    assert ada.ok("DELETE", "/api/tasks?id=done")["deleted"] == 1
    assert [task["id"] for task in ada.ok("GET", "/api/tasks")] == ["open"]


def test_the_command_line_deletes_one_task_or_many(make_cluster):
    node = make_cluster(1).start()[0]
    for id in "abcd":
        node.post("/api/tasks", {"id": id, "created_by": "ada", "description": "d"})
    for id in "abc":
        node.request("DELETE", f"/api/tasks/{id}")
    assert succeeded(hypha("task", "delete", "a", "--node", node.url)) == "deleted 1 task\n"
    assert succeeded(hypha("task", "delete", "--before", FUTURE, "--node", node.url)) == "deleted 2 tasks\n"
    assert [task["id"] for task in node.get("/api/tasks").json()] == ["d"]
