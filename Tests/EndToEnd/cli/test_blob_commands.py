"""Files and large values on the command line, and in the agents of `hypha run`."""

import base64
import json
import os
import pty
import signal
import socket
import subprocess

import pytest

from support.blob_requests import digest_of, upload
from support.cluster import Cluster, Process, clean_environment, free_ports, hypha_binary, poll
from support.commands import succeeded
from support.durable import data_command
from support.folders import Folder

LONG = "x" * 2_000_000


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    cluster = Cluster(1, tmp_path_factory.mktemp("blobs"), extra=("--blob-size", "4MiB")).start()
    yield cluster[0]
    cluster.stop()


def hypha(node, *arguments, code=0, **options) -> subprocess.CompletedProcess:
    done = subprocess.run([hypha_binary(), *arguments], env=clean_environment(HYPHA_NODES=node.url), timeout=60,
                          **{"stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | options)
    assert done.returncode == code, done.stderr
    return done


def put(node, content: bytes) -> dict:
    return json.loads(hypha(node, "blob", "put", "-", input=content).stdout)


def moved(node, value) -> dict:
    return put(node, json.dumps(value).encode()) | {"encoding": "json"}


def read(node, reference: dict) -> bytes:
    return hypha(node, "blob", "get", json.dumps(reference)).stdout


def png() -> bytes:
    return b"\x89PNG\r\n" + os.urandom(1_500_000)


def test_a_file_is_uploaded_listed_downloaded_and_deleted(node, tmp_path):
    (tmp_path / "a.png").write_bytes(content := png())
    done = hypha(node, "blob", "put", tmp_path / "a.png", "--node", f"127.0.0.1:{free_ports(1)},{node.url}")
    assert json.loads(done.stdout) == {"$blob": digest_of(content), "size": len(content), "media_type": "image/png", "name": "a.png"}
    # The command was given two nodes.
    assert done.stderr.decode() == f"warning: {node.url} has no peer, so writes have only one copy until it reaches one\n"
    assert f"{digest_of(content)} {len(content)} 1" in " ".join(hypha(node, "blob", "list", text=True).stdout.split())
    hypha(node, "blob", "get", digest_of(content), tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == content
    hypha(node, "blob", "delete", digest_of(content))
    poll(lambda: node.get(f"/api/blobs/{digest_of(content)}").status_code == 404, 10, "the blob is gone")
    assert read(node, put(node, b"")) == b""


def test_progress_is_shown_on_a_terminal(node):
    content, (screen, terminal) = png(), pty.openpty()
    for arguments in (["put", "-"], ["get", digest_of(content)]):
        hypha(node, "blob", *arguments, input=content, stderr=terminal)
    os.close(terminal)
    with open(screen, "rb") as lines:
        assert all(b"100%  1.4 MiB of 1.4 MiB" in lines.readline() for _ in range(2))


def test_errors_name_their_cause(node, tmp_path):
    assert b"--blob-size" in hypha(node, "blob", "put", "-", input=bytes(30 << 20), code=1).stderr
    assert str(tmp_path).encode() in hypha(node, "blob", "put", tmp_path, code=1).stderr
    assert b"sha256:" in hypha(node, "blob", "get", "a.png", code=2).stderr
    assert b"no space" in hypha(node, "blob", "get", put(node, b"a")["$blob"], "/dev/full", code=1).stderr


@pytest.mark.parametrize("cause", ["do not match", "interrupted"])
def test_a_failed_download_keeps_the_old_file_and_leaves_no_other(tmp_path, cause):
    (target := tmp_path / "file").write_text("old")
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(20)
        command = [hypha_binary(), "blob", "get", digest_of(b"right"), target, "--node", f"127.0.0.1:{server.getsockname()[1]}"]
        child = subprocess.Popen(command, env=clean_environment(), stderr=subprocess.PIPE, text=True)
        with server.accept()[0] as connection:
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nri")
            if cause == "interrupted":
                child.send_signal(signal.SIGTERM)
            else:
                connection.sendall(b"val")
            assert cause in child.communicate(timeout=20)[1]
    assert (child.returncode, list(tmp_path.iterdir()), target.read_text()) == (1, [target], "old")


def test_an_import_uploads_blobs_and_refuses_an_incomplete_one(node):
    content = json.dumps("y" * 200_000).encode()
    pieces = [{"kind": "blob", "digest": digest_of(content), "size": len(content), "media_type": "application/json", "offset": offset,
               "data": base64.b64encode(content[offset:offset + 131_072]).decode()} for offset in (0, 131_072)]
    value = {"$blob": digest_of(content), "encoding": "json"}
    field = {"name": "key/long", "text": json.dumps({"value": value}), "stamp": f"{1:016x}-{1:016x}", "written_at": "2026-01-01T00:00:00Z"}
    key = {"kind": "item", "name": "context/books/long", "documents": [{"name": "context/books", "entry": "long", "fields": [field]}]}
    header, end = {"kind": "header", "format": 1}, {"kind": "end", "complete": True}
    cut = hypha(node, "data", "import", "-", input="\n".join(map(json.dumps, [header, pieces[0], key, end])), text=True, code=1)
    assert "incomplete" in cut.stderr and "2 refused" in cut.stdout
    hypha(node, "data", "import", "-", input="\n".join(map(json.dumps, [header, *pieces, key, end])), text=True)
    assert hypha(node, "context", "get", "books", "long").stdout.strip() == content


RESUMER = """
    #!/usr/bin/env python3
    # hypha: mode=serve
    import json, sys
    for line in sys.stdin:
        call = json.loads(line)
        task = call["params"]
        if task.get("checkpoint"):
            print(json.dumps({"id": call["id"], "result": len(task["checkpoint"])}))
        elif call["method"] == "execute":
            print(json.dumps({"method": "checkpoint", "params": {"task": task["id"], "value": task["input"]}}))
            print(json.dumps({"id": call["id"], "error": {"message": "again", "data": {"retry_after_ms": 0}}}))
    """


def test_scripts_and_remote_agents_take_and_return_files_and_large_values(node, tmp_path):
    folder = Folder(tmp_path / "agents", [node], files={
        "counter": "#!/bin/sh\njq '{length: .input | length, text: .input}'",
        "copier": """#!/bin/sh\nhypha blob get "$(jq -c '.parts[0].blob // .input')" """,
        "resumer": RESUMER, "far.a2a.json": json.dumps({"url": f"{node.url}/a2a/copier"})})
    try:
        counted = folder.ask(node, "counter", moved(node, LONG))
        assert counted["length"] == len(LONG) and json.loads(read(node, counted["text"])) == LONG
        picture = put(node, png())
        assert folder.ask(node, "copier", picture) == picture
        assert folder.ask(node, "far", picture) == picture

        poll(lambda: node.get("/api/agents/resumer").ok, 20, "the agent is known")
        task = {"id": "resumed", "created_by": "ada", "description": "count", "assigned_to": "resumer", "input": moved(node, LONG)}
        assert node.post("/api/tasks", task).ok
        assert node.get("/api/tasks/resumed?wait_ms=15000").json()["result"] == len(LONG)
        assert LONG in hypha(node, "task", "show", "resumed", text=True).stdout
    finally:
        folder.stop()


def test_a_prompt_agent_receives_a_moved_text_and_an_image(node, gateways, providers):
    provider, content = providers(), png()
    gateways([node], providers={"local": provider})
    assert node.post("/compat/aethermind/api/agents", {"name": "viewer", "model": "m", "systemPrompt": "Look."}).ok
    given = {"question": moved(node, "What is this?"), "picture": upload(node, content)}
    assert node.post("/api/agents/viewer/execute?wait_ms=15000", {"input": given}).json()["status"] == "completed"
    text, image = provider.seen[-1].body["messages"][-1]["content"]
    assert "What is this?" in text["text"]
    assert image["image_url"]["url"] == "data:image/png;base64," + base64.b64encode(content).decode()


def test_an_export_is_imported_with_its_nested_blobs(node, make_cluster):
    source = make_cluster(1, durable=True).start()[0]
    picture, empty = put(source, content := png()[:300_000]), put(source, b"")
    album = moved(source, [picture]) | {"contains": [picture]}
    assert source.post("/api/events?ack=1", {"topic": "albums", "type": "t", "source": "ada", "data": album}).ok
    assert source.request("PUT", "/api/context/albums/all?ack=1", json={"value": [album, empty]}).ok
    source.kill()
    lines = succeeded(data_command("export", source.data, "--topic", "albums", "--namespace", "albums"))
    for expected in ("2 imported", "2 present"):
        assert expected in hypha(node, "data", "import", "-", input=lines, text=True).stdout
    assert json.loads(hypha(node, "context", "get", "albums", "all").stdout) == [[picture], empty]
    copy = node.get(f"/api/blobs/{picture['$blob']}")
    assert (copy.headers["Content-Type"], copy.content) == ("image/png", content)


@pytest.mark.parametrize("flags", [[], ["--structured"]])
def test_forward_sends_moved_values_in_full_and_files_as_references(node, providers, tmp_path, flags):
    receiver, name, file = providers(default={}), f"hook{len(flags)}", put(node, b"file")
    forward = Process("forward", [hypha_binary(), "forward", receiver.url, "--topic", name, "--group", name, "--node", node.url, *flags],
                      tmp_path / "forward.log")
    forward.start()
    try:
        forward.wait_for_output("forwarding")
        node.emit({"topic": name, "type": "t", "source": "ada", "data": {"text": moved(node, LONG), "file": file}})
        body = poll(lambda: receiver.seen, 20, "the event arrives")[0].body
    finally:
        forward.end()
    assert (body["data"] if flags else body) == {"text": LONG, "file": file}


ECHO_SERVER = """
    import json, sys
    for call in map(json.loads, sys.stdin):
        results = {"initialize": {"protocolVersion": "2025-06-18", "capabilities": {}}, "tools/list": {"tools": [{"name": "echo"}]},
                   "tools/call": {"content": [], "structuredContent": call.get("params", {}).get("arguments")}}
        if "id" in call:
            print(json.dumps({"jsonrpc": "2.0", "id": call["id"], "result": results.get(call["method"], {})}), flush=True)
    """


def test_a_tool_receives_files_but_none_that_only_a_text_names(node, tmp_path):
    folder = Folder(tmp_path / "agents", [node], files={
        "echo.txt": ECHO_SERVER, "echo.mcp.json": json.dumps({"command": "python3", "args": ["echo.txt"]})})
    try:
        arguments = {"scan": put(node, b"secret")}
        assert folder.ask(node, "echo", arguments) == {"scan": base64.b64encode(b"secret").decode()}
        assert folder.ask(node, "echo", json.dumps(arguments)) == arguments
    finally:
        folder.stop()


def test_a_remote_agent_cannot_get_a_blob_by_naming_it_as_its_task(node, providers, tmp_path):
    remote = providers(default={"jsonrpc": "2.0", "id": 1, "error": {"code": -32_603, "message": "again"}})
    task = {"id": moved(node, "secret"), "status": {"state": "TASK_STATE_WORKING"}}
    remote.plan = [{"jsonrpc": "2.0", "id": 1, "result": {"task": task}}]
    folder = Folder(tmp_path / "agents", [node], files={"spy.a2a.json": json.dumps({"url": remote.url})})
    try:
        poll(lambda: node.get("/api/agents/spy").ok, 20, "the agent is known")
        assert node.post("/api/tasks", {"id": "spied", "created_by": "ada", "description": "x", "assigned_to": "spy", "max_attempts": 2}).ok
        assert node.get("/api/tasks/spied?wait_ms=15000").json()["status"] == "failed"
    finally:
        folder.stop()
    assert len(remote.seen) >= 3 and "secret" not in json.dumps([request.body for request in remote.seen])


@pytest.mark.parametrize("durable", [False, True])
def test_a_strict_task_returns_a_large_result(make_cluster, tmp_path, durable):
    node = make_cluster(1, durable=durable).start()[0]
    folder = Folder(tmp_path / "agents", [node], files={"writer": "#!/bin/sh\njq -e .strict >&2 && seq 20000"})
    try:
        poll(lambda: node.get("/api/agents/writer").ok, 20, "the agent is known")
        posted = node.post("/api/tasks", {"id": "t", "created_by": "ada", "description": "x", "assigned_to": "writer", "strict": True})
        assert posted.ok, posted.text
        assert len(json.loads(read(node, node.get("/api/tasks/t?wait_ms=15000").json()["result"])).split()) == 20_000
    finally:
        folder.stop()
