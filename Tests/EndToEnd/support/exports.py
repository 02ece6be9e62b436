"""Runs `hypha data export` and `hypha data import` for a `Secured` cluster, and creates and reads state for them."""

import json
from pathlib import Path

from support.cluster import poll
from support.commands import succeeded
from support.durable import data_command
from support.world import call, settle

APPROVAL = {"steps": [{"id": "ask", "approve": {}}]}
# The fields of an event that an import changes.
PLACE = "origin", "replica", "seq", "stamp"


def export(cluster, file: Path, *flags: str) -> Path:
    file.write_text(succeeded(data_command("export", cluster[0].data, "--key-file", cluster.key_file, *flags)))
    return file


def load(cluster, file: Path, *flags: str, at: int = 0, status: int = 0, settles: bool = True) -> dict:
    """Imports a file. Returns the counts, and the names of the omissions as `report`."""
    done = data_command("import", file, "--json", "--key-file", cluster.key_file, "--node", cluster.url(at), *flags)
    assert done.returncode == status, done.stderr
    if settles:
        settle(list(cluster))
    return json.loads(done.stdout) | {"report": done.stderr}


def back_up(cluster, backup: Path) -> Path:
    succeeded(data_command("backup", cluster[0].data, backup))
    return backup


def restore(cluster, backup: Path):
    """Kills all nodes, and founds a new cluster from the backup. The other nodes join it without data."""
    for node in cluster:
        node.kill()
        node.wipe()
    succeeded(data_command("restore", "--new-cluster", "--resume", "--key-file", cluster.key_file, backup, cluster[0].data))
    cluster.restart()


def start(node, workflow: str, id: str, **fields):
    call(node, "POST", f"/api/workflows/{workflow}/execute?wait_ms=0", {"id": id, **fields})


def claim(node, agent: str) -> dict:
    [task] = call(node, "POST", "/api/tasks/claim", {"agent_id": agent, "wait_ms": 10_000})
    return task


def complete(node, task: dict, agent: str, result=1):
    call(node, "POST", f"/api/tasks/{task['id']}/complete", {"token": task["token"], "result": result}, agent)


def do_task(node, id: str, agent: str, result=1):
    complete(node, call(node, "POST", f"/api/tasks/{id}/claim", agent=agent), agent, result)


def outcome(node, execution: str) -> str:
    return call(node, "GET", f"/api/executions/{execution}?wait_ms=8000")["status"]


def balances(node, *agents: str) -> list[int]:
    return [call(node, "GET", f"/api/accounts/{agent}")["balance"] for agent in agents]


def send(node, receiver: str, content: str):
    call(node, "POST", "/api/bus/messages", {"sender": "ada", "receiver": receiver, "message_type": "query", "content": content})


def take(node, agent: str) -> list[str]:
    return [message["content"] for message in call(node, "POST", f"/api/bus/mailbox/{agent}/take")]


def open_chat(node, id: str, owner: str, reader: str, leaver: str):
    """The reader has read the first of three messages, whose sender has left."""
    for agent in owner, reader, leaver:
        call(node, "PUT", f"/api/agents/{agent}", {"public_profile": {"motto": agent}})
    call(node, "POST", "/api/chats", {"id": id, "topic": "plans", "participants": [reader, leaver], "access_rights": {reader: "admin"}}, owner)
    first = call(node, "POST", f"/api/chats/{id}/messages", {"content": "bye"}, leaver)
    call(node, "DELETE", f"/api/chats/{id}/members/{leaver}", agent=leaver)
    call(node, "POST", f"/api/chats/{id}/messages/{first['id']}/read", agent=reader)
    call(node, "POST", f"/api/chats/{id}/messages", {"content": "hello"}, owner)
    call(node, "POST", f"/api/chats/{id}/messages", {"content": "psst", "to": reader, "is_private": True}, owner)
    call(node, "PATCH", f"/api/chats/{id}/speaker", {"order": "priority"}, owner)


def delete_chat(cluster, id: str):
    """Deletes a chat, and waits until no node has its messages."""
    call(cluster[0], "DELETE", f"/api/chats/{id}")
    settle(list(cluster))
    for node in cluster:
        arguments = "export", node.data, "--key-file", cluster.key_file, "--topic", f"hypha.chats.{id}"
        poll(lambda arguments=arguments: '"kind":"event"' not in succeeded(data_command(*arguments)), 30, "the messages are erased")


def without(value, *fields: str):
    if isinstance(value, dict):
        return {key: without(inner, *fields) for key, inner in value.items() if key not in fields}
    return [without(inner, *fields) for inner in value] if isinstance(value, list) else value


def read_chat(node, id: str, reader: str) -> list:
    paths = f"/api/chats/{id}", f"/api/chats/{id}/messages", f"/api/chats/{id}/speaker"
    return without([call(node, "GET", path, agent=reader) for path in paths], *PLACE, "status", "last_activity_at", "updated_at", "decided_by")


def unread(node, agent: str) -> int:
    return call(node, "GET", f"/api/agents/{agent}/unread")["unread"]
