"""A replay has the same values as the first run, or it stops, whichever library their classes come from."""

import array
import asyncio
import collections
import csv
import dataclasses
import functools
import gzip
import hashlib
import http.client
import importlib
import io
import logging
import mmap
import os
import queue
import re
import socket
import sqlite3
import ssl
import tarfile
import threading
import zlib
from concurrent.futures import ThreadPoolExecutor
from email.message import EmailMessage
from email.mime.multipart import MIMEMultipart
from email.mime.text import MIMEText
from types import SimpleNamespace
from xml.dom import minidom
from xml.etree import ElementTree

import httpx
import openai
import pydantic
import pytest
import requests
from hypha_cluster import Client, register_codec, step
from hypha_cluster._durable import arguments, forms, holdings
from hypha_cluster._frameworks import AgentRun, runs

from support.durable_engine import Execution, do


def mail(to="ann"):
    message = EmailMessage()
    message["To"] = to
    message.set_content("Hello")
    return message


def attach(message):
    message.add_attachment(b"%PDF", maintype="application", subtype="pdf")


def invoice(to="ann"):
    return ElementTree.fromstring(f"<invoice><line to='{to}'/></invoice>")


class Slots:
    __slots__ = ("part",)

    def __init__(self, part):
        self.part = part


class Report(io.StringIO):
    pass


class Tagged(list):
    tag = None


class Draft(pydantic.BaseModel):
    _message: EmailMessage = pydantic.PrivateAttr(default_factory=mail)


@dataclasses.dataclass
class Delivery:
    client: httpx.Client
    part: object


#: How to create a value, and how to change it.
CHANGES = {
    "mail": (mail, attach),
    "header": (mail, lambda it: it.replace_header("To", "bob")),
    "note": (ValueError, lambda it: it.add_note("seen")),
    "MIME": (MIMEMultipart, lambda it: it.attach(MIMEText("a"))),
    "element": (invoice, lambda it: it[0].set("to", "bob")),
    "tree": (lambda: ElementTree.ElementTree(invoice()), lambda it: it.getroot().clear()),
    "DOM": (lambda: minidom.parseString("<a/>"), lambda it: it.documentElement.setAttribute("b", "c")),
    "buffer": (io.BytesIO, lambda it: it.write(b"a")),
    "position": (lambda: io.BytesIO(b"ab"), lambda it: it.read(1)),
    "subclass": (Report, lambda it: it.write("a")),
    "attribute of a list": (Tagged, lambda it: setattr(it, "tag", 1)),
    "array": (lambda: array.array("i", [1]), lambda it: it.append(2)),
    "view": (lambda: memoryview(bytearray(1)), lambda it: it.__setitem__(0, 1)),
    "deque": (lambda: collections.deque([[1]]), lambda it: it[0].append(2)),
    "key": (lambda: Slots({"a": 1}), lambda it: it.part.update(b=it.part.pop("a"))),
    "deletion": (lambda: SimpleNamespace(a=1), lambda it: delattr(it, "a")),
    "iterator": (lambda: Slots(iter([1, 2])), lambda it: next(it.part)),
    "slots": (lambda: Slots(mail()), lambda it: attach(it.part)),
    "private": (Draft, lambda it: attach(it._message)),
    "beside a client": (lambda: Delivery(httpx.Client(verify=False), mail()), lambda it: attach(it.part)),
    "queue": (queue.Queue, lambda it: it.put(mail())),
    "writer": (lambda: csv.writer(io.StringIO()), lambda it: it.writerow("a")),
    "archive": (lambda: tarfile.TarFile(fileobj=io.BytesIO(), mode="w"), lambda it: it.addfile(tarfile.TarInfo("a"))),
    "compressed": (lambda: gzip.GzipFile(fileobj=io.BytesIO(), mode="w", mtime=0), lambda it: it.write(b"a")),
    "mapped": (lambda: mmap.mmap(-1, 8), lambda it: it.__setitem__(0, 1)),
    "mapped position": (lambda: mmap.mmap(-1, 8), lambda it: it.read(1)),
    "database in memory": (lambda: sqlite3.connect(":memory:", check_same_thread=False),
                           lambda it: it.executescript("create table a (b); insert into a values (1)")),
    "file": (lambda: open(__file__), lambda it: next(it)),
}


class Editor:
    def __init__(self, change, value):
        self._change, self._value = change, value

    def run(self):
        self._change(self._value)


#: How a step can receive a value.
ROUTES = {
    "argument": lambda change, value: step(lambda it: change(it) and None, value, name="edit"),
    "in a dictionary": lambda change, value: step(lambda it: change(it["a"][0]) and None, {"a": [value]}, name="edit"),
    "closure": lambda change, value: step(lambda: change(value) and None, name="edit"),
    "callback": lambda change, value: step(lambda it: it() and None, lambda: change(value), name="edit"),
    "partial": lambda change, value: step(lambda it: it() and None, functools.partial(change, value), name="edit"),
    "method": lambda change, value: step(Editor(change, value).run, name="edit"),
}


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("case", CHANGES)
def test_a_change_stops_every_run(case, route):
    create, change = CHANGES[case]

    async def function():
        await ROUTES[route](change, create())
        await do("send")

    execution = Execution()
    for _ in range(2):
        assert "edit#1 has changed" in execution.bug(function)
    assert execution.begun == ["edit#1"]


@pytest.mark.parametrize("case", CHANGES)
def test_an_unchanged_value_is_replayed(case):
    async def function():
        value = CHANGES[case][0]()
        for route in ROUTES.values():
            await route(id, value)

    Execution().replayed(function)


def test_writing_a_document_as_text_is_no_change():
    async def function():
        document = minidom.parseString("<a><b/></a>")
        await step(document.toxml)

    Execution().replayed(function)


def test_a_part_of_a_document_belongs_to_the_function_that_holds_the_whole():
    async def function():
        document = invoice()
        await step(document[0].set, "to", "bob")

    assert "has changed" in Execution().bug(function)


def test_a_value_that_only_the_step_receives_may_change():
    async def function():
        await step(attach, mail())
        await step(Editor(attach, mail()).run)

    Execution().replayed(function)


def test_the_object_of_a_function_that_is_a_method_may_change():
    class Desk:
        def __init__(self):
            self.message = mail()

        def edit(self):
            attach(self.message)

        async def function(self):
            edit = self.edit
            await step(edit)

    Execution().replayed(Desk().function)


def test_a_long_chain_and_a_cycle_have_a_form():
    async def function():
        chain = last = Slots([])
        for _ in range(5000):
            chain = Slots(chain)
        last.part.append(chain)
        await step(lambda it: last.part.append(1), chain, name="edit")

    assert "has changed `Slots.part`" in Execution().bug(function)


def test_sending_a_mail_with_attachments_does_not_change_it():
    async def function():
        attach(message := mail())
        return [len(await step(message.as_string)), len(await step(EmailMessage.as_bytes, message))]

    Execution().replayed(function)


def test_reading_may_fill_the_caches_of_a_library():
    async def function():
        response = httpx.Response(200, content=b"a")
        return await step(lambda: response.text, name="read")

    assert Execution().replayed(function) == "a"


@pytest.mark.parametrize("create", [mail, invoice, io.StringIO, lambda it: ElementTree.ElementTree(invoice(it)), lambda it: Slots(mail(it)),
                                    lambda it: {"a": [invoice(it)]}, lambda it: [iter(it)]])
def test_a_replay_with_another_document_is_a_mismatch(create):
    def sending(name):
        document = create(name)
        step(bool, document).result()

    (execution := Execution()).replayed(lambda: sending("ann"))
    assert "has other arguments" in execution.bug(lambda: sending("bob"))


async def lines():
    yield "a"


FORMLESS = {"generator": lambda: (it for it in "a"), "stream": lines, "reader": lambda: csv.reader(["a"]), "hash": hashlib.sha256,
            "compressor": zlib.compressobj, "directory": os.scandir, "matches": lambda: re.finditer("a", "aa"), "parser": ElementTree.XMLPullParser}


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("route", sorted(ROUTES.keys() - {"argument"}))
@pytest.mark.parametrize("case", FORMLESS)
def test_data_without_a_form_is_refused_before_the_step(case, route):
    async def function():
        await ROUTES[route](used.append, FORMLESS[case]())

    used = []
    assert "has no stored form" in Execution().bug(function) and not used


def test_a_codec_gives_a_form():
    class Ticket(zlib.error):
        def __iter__(self):
            return iter(self.args)

        def __reduce__(self):
            raise TypeError

    def function(change):
        ticket = Ticket(1)
        step(change, ticket, name="edit").result()

    assert "has no stored form" in Execution().bug(lambda: function(bool))
    register_codec(Ticket, encode=list, decode=lambda it: Ticket(*it))
    Execution().replayed(lambda: function(bool))
    assert "has changed" in Execution().bug(lambda: function(lambda it: setattr(it, "args", (2,))))


def test_a_step_that_an_earlier_release_has_recorded_is_replayed(monkeypatch):
    async def function():
        document, checksum = invoice(), hashlib.sha256()
        await step(bool, [document, checksum])

    with monkeypatch.context() as patch:
        patch.setattr(arguments.Invocation, "formless_argument", lambda _: None)
        patch.setattr(holdings.Holdings, "content_digests", lambda _: {})
        (execution := Execution()).value(function)
    execution.replayed(function)


def respond(_):
    return httpx.Response(200, headers={"set-cookie": "a=b"})


#: How to create a resource, and how to use it.
RESOURCES = {
    "httpx": (lambda: httpx.Client(transport=httpx.MockTransport(respond)), lambda it: it.get("http://shop.test/")),
    "requests": (requests.Session, lambda it: it.cookies.set("a", "b")),
    "OpenAI": (lambda: openai.OpenAI(api_key="k").chat, lambda it: it.completions.with_raw_response),
    "Hypha": (lambda: Client("http://127.0.0.1:1"), lambda it: it.close()),
    "connection": (lambda: sqlite3.connect(":memory:"), lambda it: it.execute("select 1").fetchall()),
    "cursor": (lambda: sqlite3.connect(":memory:").cursor(), lambda it: it.execute("select 1").fetchall()),
    "socket": (socket.socket, lambda it: it.close()),
    "TLS": (lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), lambda it: it.get_ciphers()),
    "lock": (threading.Lock, lambda it: it.acquire()),
    "event": (asyncio.Event, lambda it: it.is_set()),
    "pool": (lambda: ThreadPoolExecutor(thread_name_prefix="shop"), lambda it: it.submit(int).result()),
    "logger": (lambda: logging.getLogger("shop"), lambda it: it.debug("a")),
    "pattern": (lambda: re.compile("a"), lambda it: it.match("a")),
    "HTTP": (lambda: http.client.HTTPConnection("shop.test"), lambda it: it.putrequest("GET", "/")),
}


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("case", RESOURCES)
def test_a_resource_may_be_used(case):
    create, use = RESOURCES[case]

    def function():
        resource, holder = create(), Slots(create())
        step(lambda it: use(it) and None, resource, name="use").result()
        step(lambda: use(holder.part) and None, name="use").result()

    Execution().replayed(function)


def run_tool(monkeypatch, execution, create, change):
    async def function():
        context = {"draft": create()}
        await AgentRun.begin("a").step("tool", "edit", lambda _: change(context["draft"]) and None, context=context)
        return context["draft"]

    monkeypatch.setattr(runs, "current_task", object)
    execution.value(function)
    return function


@pytest.mark.parametrize("case", [*(CHANGES[it] for it in ("mail", "element", "DOM", "buffer", "subclass")), (FORMLESS["generator"], next)])
def test_a_tool_that_changes_the_object_of_a_library_stops_the_replay(monkeypatch, case):
    function = run_tool(monkeypatch, execution := Execution(), *case)
    assert "`dict.draft`, which a replay cannot restore" in execution.bug(function)


@pytest.mark.parametrize("case", [(mail, str), RESOURCES["httpx"], RESOURCES["logger"]])
def test_a_tool_may_read_a_document_and_use_a_client(monkeypatch, case):
    function = run_tool(monkeypatch, execution := Execution(), *case)
    execution.value(function)
    assert len(execution.begun) == 1


def test_the_change_of_a_tool_inside_a_deque_is_restored(monkeypatch):
    function = run_tool(monkeypatch, execution := Execution(), *CHANGES["deque"])
    assert list(execution.value(function)) == [[1, 2]]


def test_a_package_that_an_installer_has_put_in_any_folder_is_a_library(tmp_path, monkeypatch):
    for name in "vendored", "handwritten":
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").write_text("class Table: pass")
    (tmp_path / "vendored-1.dist-info").mkdir()
    (tmp_path / "vendored-1.dist-info/RECORD").write_text("vendored/__init__.py,,\n")
    monkeypatch.syspath_prepend(tmp_path)
    kinds = [forms.kind_of(importlib.import_module(name).Table, frozenset()) for name in ("vendored", "handwritten")]
    assert kinds == [forms.Kind.LIBRARY, forms.Kind.OWN]
