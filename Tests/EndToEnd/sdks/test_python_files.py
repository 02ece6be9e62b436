"""Large values, bytes and files in the Python SDK."""

import asyncio
import datetime
import io
import json
import os
import pickle
import queue
import threading
import tracemalloc
from dataclasses import dataclass
from typing import Any, NamedTuple

import pydantic
import pytest
import requests
from hypha_cluster import AsyncClient, AsyncTask, Client, File, Task, _loading, agent, approve, call, errors, workflow
from hypha_cluster._transport import Transport
from hypha_cluster._values import from_plain, to_plain
from hypha_cluster.models import Part
from hypha_cluster.testing import LocalCluster, eventually

PNG = b"\x89PNG\xff\x00"
TEXT = "é and more than a request can hold " * 32_000
VALUE = {"text": TEXT, "image": PNG, "page": 1}


class Page(pydantic.BaseModel, frozen=True, extra="allow"):
    image: bytes = pydantic.Field(max_length=10)
    caption: str | bytes = ""
    seal: pydantic.Base64Bytes = pydantic.Field(default_factory=lambda: b"\xfe")
    original: File | None = None


class Thumbnail(NamedTuple):
    width: int
    image: bytes


@dataclass(frozen=True, slots=True)
class Scan:
    pages: list[Page]
    day: datetime.date
    thumbnail: Thumbnail
    notes: Any = None


SCAN = Scan([Page(image=PNG, caption=b"ascii", original=File.from_bytes(PNG, name="a.png")), Page(image=b"", caption="text")],
            datetime.date(2026, 1, 2), Thumbnail(8, PNG), {"raw": [PNG]})


def stored(cluster, path: str):
    return requests.get(cluster.urls[0] + path, timeout=30).json()


def moved(client, text: str) -> dict:
    return {"$blob": client.upload(text.encode()).digest, "encoding": "json"}


@pytest.fixture
def uploads(monkeypatch) -> list[str]:
    """The acknowledgement level of each upload."""
    levels, upload = [], Transport._upload_to

    async def record(transport, node, file, headers):
        levels.append(headers["Hypha-Ack"])
        return await upload(transport, node, file, headers)

    monkeypatch.setattr(Transport, "_upload_to", record)
    return levels


def test_bytes_keep_the_other_rules_of_a_type():
    plain = to_plain(SCAN)
    assert plain["pages"][1] == {"image": b"", "caption": "text", "seal": "/g==", "original": None}
    assert from_plain(plain, Scan) == SCAN
    assert from_plain(to_plain(Page(image=PNG, more=PNG)), Page).more == PNG
    for wrong in [{"thumbnail": ["8", PNG]}, {"misspelt": 1}, {"pages": [{"image": PNG * 2}]}]:
        with pytest.raises(ValueError, match=next(iter(wrong))):
            from_plain(plain | wrong, Scan)
    assert Page.model_json_schema()["properties"]["original"]["anyOf"][0]["required"] == ["$blob"]

    class Encoded(pydantic.BaseModel, ser_json_bytes="base64", val_json_bytes="base64"):
        data: bytes

    mixed = (Encoded(data=PNG), {PNG}, pydantic.RootModel[bytes](PNG))
    assert from_plain(to_plain(mixed), tuple[Encoded, set[bytes], pydantic.RootModel[bytes]]) == mixed
    cycle = [PNG]
    cycle.append(cycle)
    with pytest.raises(TypeError, match="contains itself"):
        to_plain(cycle)


def test_agents_take_and_return_bytes_and_files(hypha_node, tmp_path):
    @agent
    def echo(scan: Scan) -> Scan:
        return scan

    @agent
    async def head(file: File) -> bytes:
        return await file.aread(0, 4)

    @agent
    def write(data: bytes) -> File:
        (path := tmp_path / "out.pdf").write_bytes(data)
        file = File.from_path(path)
        if data == b"temporary":
            path.unlink()
        return file

    hypha_node.serve(echo, head, write)
    client = hypha_node.client
    assert client.execute(echo, SCAN) == SCAN
    for given in (PNG, client.upload(PNG)):
        assert client.execute(head, given) == PNG[:4]
        file = client.execute(write, given)
        assert (file.name, file.media_type, file.read()) == ("out.pdf", "application/pdf", PNG)
    with pytest.raises(errors.ExecutionFailed, match=r"cannot read .*out\.pdf"):
        client.execute(write, b"temporary")


def test_the_last_of_concurrent_checkpoints_is_kept(hypha_node):
    @agent
    async def read(input, task: AsyncTask):
        if task.last_checkpoint is None:
            await asyncio.gather(task.checkpoint(VALUE), task.checkpoint({"page": 2}))
            raise RuntimeError("try again")
        return task.last_checkpoint["page"]

    hypha_node.serve(read)
    hypha_node.client.post_task("read", None, to="read", id="pages")
    assert hypha_node.client.wait_for_task("pages", timeout=60).result == 2


def test_every_value_of_a_task_may_be_large(hypha_node):
    @agent
    def work(input, task: Task):
        if task.last_checkpoint is None:
            task.checkpoint(input)
            raise RuntimeError("try again")
        task.output(input)
        for part in task.parts:
            task.attach(part)
        return [task.last_checkpoint, task.metadata, task.ask(TEXT)]

    hypha_node.serve(work)
    client = hypha_node.client
    parts = [Part(text=TEXT), Part(data=VALUE), Part(blob=File.from_bytes(PNG)), Part(base64="AAAA" * 300_000)]
    client.post_task("work", VALUE, to="work", id="t", parts=parts, metadata=VALUE)
    assert client.wait_for_task("t", timeout=60).question == TEXT
    client.answer("t", TEXT + "!")
    task = client.wait_for_task("t", timeout=60)
    assert task.result == [VALUE, VALUE, TEXT + "!"]
    assert task.result_parts[:3] == parts[:3] and task.result_parts[3].blob.read() == bytes(900_000)
    assert list(client.task_output("t")) == [VALUE]
    assert client.task(client.post_task(TEXT).id).input == TEXT


def test_events_messages_and_context_values_may_be_large(hypha_node):
    ada, bob = hypha_node.client_as("ada"), hypha_node.client_as("bob")
    ada.register()
    bob.register()
    bob.consume("echoes", "echo", lambda event: bob.reply(event, event.data))
    with bob.events("echo") as stream:
        assert ada.request_reply("echo", "t", VALUE).data == next(stream).data == next(bob.history("echo")).data == VALUE
    assert ada.send("bob", VALUE).content == bob.receive()[0].content == VALUE
    assert ada.chat("c", create=True, members=["bob"]).say(TEXT).content == TEXT
    assert bob.chat("c").read()[-1].content == TEXT
    ada.set_context("a", VALUE)
    ada.request("POST", "/api/batch", {"writes": [{"context": {"namespace": "global", "key": "b", "value": [VALUE]}}]})
    assert [entry.value for entry in bob.list_context()] == [VALUE, [VALUE]]
    fields, whole = (entry["value"] for entry in stored(hypha_node, "/api/context/global"))
    assert fields["page"] == 1 and whole["contains"] == [{"$blob": fields["image"]["$blob"]}]


def test_a_workflow_with_large_calls_is_replayed_after_the_loss_of_its_node(hypha_cluster):
    @workflow(strict=True)
    async def review(value: dict) -> list:
        first = await call("stamp", [value, File.from_bytes(PNG)])
        second = await call("stamp", first)
        return [second, (await approve(TEXT)).data]

    stamp = hypha_cluster.stub("stamp", lambda values: [*values, os.urandom(8)])
    hypha_cluster.serve(review)
    client = hypha_cluster.client
    approval = hypha_cluster.wait_for_approval(client.start(review, VALUE, id="e").id)
    assert approval.question == TEXT
    hypha_cluster.nodes[0].kill()
    client.approve(approval, VALUE)
    second, data = client.execute(review, VALUE, id="e")
    assert len(stamp.inputs) == 2 and second[:3] == stamp.inputs[1] and second[0] == data == VALUE


def test_a_blob_is_uploaded_once_and_again_after_its_deletion(hypha_node, uploads):
    client = hypha_node.client
    file = client.upload(PNG)
    client.delete_blob(file)
    with pytest.raises(errors.NotFound):
        file.read()
    with pytest.raises(errors.UnknownBlob):
        client.set_context("a", file)
    for key in "abc":
        client.set_context(key, PNG)
    client.post_task("work", PNG, strict=True)
    assert uploads == ["peer", "peer", "majority"] and file.read() == PNG
    with pytest.raises(errors.Conflict):
        client.delete_blob(file)


def test_strict_work_has_blobs_in_a_cluster_without_disks(make_cluster):
    with Client([node.url for node in make_cluster(1).start()]) as client:
        assert client.task(client.post_task("work", PNG, strict=True).id).input == PNG


def test_a_file_is_streamed_and_its_download_fails_over(hypha_cluster, tmp_path):
    data, client = os.urandom(1_000_003) * 48, hypha_cluster.client
    (tmp_path / "in").write_bytes(data)
    tracemalloc.start()
    try:
        file = client.upload(tmp_path / "in")
        client.download(file.digest, tmp_path / "out")
        assert tracemalloc.get_traced_memory()[1] < len(data) * 2 / 3
    finally:
        tracemalloc.stop()
    assert (tmp_path / "out").read_bytes() == data
    for start, end in [(5, 5), (7, 5 << 20), (len(data) - 3, None), (len(data), len(data) + 9)]:
        assert file.read(start, end) == data[start:end]
    first = next(chunks := file.chunks())
    hypha_cluster.nodes[0].kill()
    assert b"".join([first, *chunks]) == data
    assert client.file(pickle.loads(pickle.dumps(file))).read(0, 9) == data[:9]


def test_an_upload_that_is_refused_early_names_the_limit(tmp_path, monkeypatch):
    async def endless(_):
        while True:
            yield b"x"
            await asyncio.sleep(0.05)

    with LocalCluster(tmp_path, size=1, flags=["--blob-size", "1MiB"]) as cluster:
        cluster.stub("large", TEXT)
        task = cluster.client.wait_for_task(cluster.client.post_task("work", to="large").id, timeout=30)
        assert (task.status, len(task.attempts)) == ("failed", 1) and "--blob-size" in task.reason
        monkeypatch.setattr(File, "achunks", endless)
        with pytest.raises(errors.TooLarge, match="--blob-size"):
            cluster.client.upload(bytes(2 << 20))


def test_wrong_bytes_and_hostile_names_change_no_file(hypha_node, tmp_path, monkeypatch):
    async def wrong(*_):
        return PNG[::-1]

    (folder := tmp_path / "downloads").mkdir()
    file = hypha_node.client.upload(PNG, name="../../a.png")
    file.save(folder / file.name)
    with pytest.raises(ValueError, match="not a regular file"):
        file.save(folder)
    monkeypatch.setattr(Transport, "read_blob", wrong)
    with pytest.raises(errors.BlobError, match="digest"):
        file.save(folder / "a.png")
    assert {path.name: path.read_bytes() for path in folder.iterdir()} == {"a.png": PNG}


def test_hostile_references_block_no_reader(hypha_node, monkeypatch):
    monkeypatch.setattr(_loading, "MAX_LOADED_BYTES", 1 << 20)
    client, echo = hypha_node.client, hypha_node.stub("echo", None)
    bomb = deep = moved(client, "1")
    for _ in range(4):
        bomb = moved(client, json.dumps([bomb] * 100))
    for _ in range(8):
        deep = moved(client, json.dumps(deep))
    large = moved(client, TEXT) | {"encoding": "bytes"}
    with client.events("a") as stream:
        for reference in [bomb, deep, large, moved(client, json.dumps([{}] * 20_000)), moved(client, "[" * 5_000), moved(client, "?")]:
            client.publish("a", "t", reference)
            assert next(stream).data.reference == next(client.history("a")).data.reference == reference
            task = client.wait_for_task(client.post_task("work", reference, to="echo").id, timeout=30)
            assert (task.status, len(task.attempts)) == ("failed", 1) and "BlobError" in task.reason
    assert not echo.inputs


def test_a_blob_without_any_copy_blocks_no_subscription(hypha_node):
    client = hypha_node.client
    client.publish("a", "t", PNG)
    (path,) = hypha_node.directory.rglob(f"*{File.from_bytes(PNG).digest[-32:]}*")
    path.unlink()
    with client.events("a", cursor="earliest") as stream, pytest.raises(errors.BlobError, match="intact copy"):
        next(stream).data.read()


def test_nothing_is_lost_while_blobs_are_unavailable(hypha_node, monkeypatch):
    failures, consumed = [], queue.Queue()

    async def unavailable(*_):
        failures.append(1)
        raise errors.Unavailable("no reachable node has the blob", 503)

    async def main():
        async with AsyncClient(hypha_node.urls, agent="ada") as ada:
            await ada.register()
            await ada.consume("g", "a", consumed.put, max_attempts=1)
            stream = await ada.events("a")
            cursor = stream.cursor
            with monkeypatch.context() as patch:
                patch.setattr(Transport, "read_blob", unavailable)
                for value in (PNG, "later"):
                    await ada.publish("a", "t", value)
                    await ada.send("ada", value)
                with pytest.raises(errors.Unavailable):
                    await ada.receive()
                while len(failures) < 3:
                    with pytest.raises(TimeoutError):
                        await asyncio.wait_for(anext(stream), 0.1)
                assert stream.cursor == cursor
            assert [message.content for message in await ada.receive()] == [PNG, "later"]
            assert [(await anext(stream)).data for _ in range(2)] == [PNG, "later"]
            assert [(await asyncio.to_thread(consumed.get, timeout=30)).data for _ in range(2)] == [PNG, "later"]

    asyncio.run(main())


def test_heartbeats_continue_while_a_result_is_read_from_a_slow_disk(hypha_node, monkeypatch):
    beats, enough, read, send = [], threading.Event(), File._read_local, Transport.send

    async def count(transport, method, path, *arguments, **options):
        if path.endswith("/heartbeat"):
            beats.append(path)
        if len(beats) == 2:
            enough.set()
        return await send(transport, method, path, *arguments, **options)

    def slowly(*arguments):
        assert enough.wait(20)
        return read(*arguments)

    @agent
    async def report(_) -> File:
        return File.from_path(__file__)

    monkeypatch.setattr(Transport, "send", count)
    monkeypatch.setattr(File, "_read_local", slowly)
    hypha_node.serve(report)
    hypha_node.client.request("POST", "/api/tasks", {
        "id": "t", "created_by": "ada", "description": "x", "assigned_to": "report", "heartbeat_ms": 3000})
    assert [attempt.error for attempt in hypha_node.client.wait_for_task("t", timeout=30).attempts] == [None]


@pytest.mark.parametrize(("old", "new"), [(b"one", b"two"), (b"one", b"longer"), (b"", b"grown")])
def test_a_reused_file_is_refused_after_it_has_changed(hypha_node, tmp_path, old, new):
    client, path = hypha_node.client, tmp_path / "report"
    path.write_bytes(old)
    file = File.from_path(path)
    for _ in range(2):
        client.set_context("k", file)
    path.write_bytes(new)
    for send in client.upload, lambda it: client.set_context("k", [it]):
        with pytest.raises(errors.BlobError, match="has changed"):
            send(file)
    client.set_context("k", File.from_path(path))
    assert client.get_context("k").value.read() == new


def test_open_files_and_iterators_are_refused(hypha_node):
    client = hypha_node.client
    with open(__file__, "rb") as opened:
        for stream in opened, io.BytesIO(b"a"), (chunk for chunk in [b"a"]):
            for send in client.upload, lambda it: client.set_context("k", [PNG, {"file": it}]):
                with pytest.raises(TypeError, match=r"File\.from_path"):
                    send(stream)


@pytest.mark.parametrize("topic", ["hypha.tasks.e:run.>", "hypha.tasks.*.output"])
def test_a_purge_deletes_the_blobs_of_streamed_output(hypha_node, topic):
    @agent
    def draw(_, task: Task) -> None:
        task.output(PNG)

    hypha_node.serve(draw)
    client = hypha_node.client
    client.execute(draw, 1, id="e")
    assert client.file(File.from_bytes(PNG)).read() == PNG
    client.request("POST", "/api/purges", {"topic": topic})
    eventually(lambda: not client.request("GET", "/api/blobs"), "the blob is deleted")
