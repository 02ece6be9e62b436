"""The results and exceptions of common libraries reach the function as it expects them, also in a replay."""

import subprocess
from typing import Generic, Literal, TypeVar
from uuid import UUID, uuid4

import anthropic
import httpx
import httpx2
import openai
import pydantic
import pytest
from hypha_cluster import agent, call, receive, step, workflow
from hypha_cluster.testing import LocalCluster

from support.durable_engine import Execution

T = TypeVar("T", bound=pydantic.BaseModel)
TEXT = '{"name": "Ann"}'
CHAT = {"model": "m", "messages": [{"role": "user", "content": "hi"}]}
TOOL_CALL = {"id": "t", "type": "function", "function": {"name": "Patch", "arguments": TEXT}}
CHOICE = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": TEXT, "tool_calls": [TOOL_CALL]}}
MESSAGE = {"id": "m", "type": "message", "role": "assistant"}
OUTPUT = MESSAGE | {"status": "completed", "content": [{"type": "output_text", "text": TEXT, "annotations": []}]}
TOOLS = {"parallel_tool_calls": True, "tool_choice": "auto", "tools": []}
TOOL_USE = {"type": "tool_use", "id": "t", "name": "f", "input": {"a": 1}}
REPLIES = {
    "completions": {"id": "c", "object": "chat.completion", "created": 1, "choices": [CHOICE]},
    "responses": {"id": "r", "object": "response", "created_at": 1, "output": [OUTPUT]} | TOOLS,
    "embeddings": {
        "object": "list",
        "data": [{"object": "embedding", "index": 0, "embedding": [0.5]}],
        "usage": {"prompt_tokens": 1, "total_tokens": 1},
    },
    "messages": MESSAGE | {"content": [{"type": "text", "text": TEXT}, TOOL_USE], "usage": {"input_tokens": 1, "output_tokens": 1}},
}


class Patch(pydantic.BaseModel):
    name: str | None = None
    email: str | None = None


def answer(request):
    if b"busy" in request.content:
        return httpx2.Response(429, json={"a": 1}, headers={"x-ratelimit-reset": "7", "set-cookie": "SECRET"})
    return httpx2.Response(200, json=REPLIES[request.url.path.rpartition("/")[2]] | {"model": "m"})


OPTIONS = {"api_key": "SECRET", "max_retries": 0, "http_client": httpx2.Client(transport=httpx2.MockTransport(answer))}
GPT, CLAUDE = openai.OpenAI(**OPTIONS), anthropic.Anthropic(**OPTIONS)


def result_of(body, **arguments):
    async def function():
        return await step(body, name="body", **arguments)

    return Execution().replayed(function)


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("is_annotated", [True, False])
@pytest.mark.parametrize(
    ("method", "arguments", "read"),
    [
        (GPT.chat.completions.create, CHAT, lambda it: it.to_dict()),
        (GPT.chat.completions.parse, CHAT | {"response_format": Patch}, lambda it: it.choices[0].message.parsed.name),
        (
            GPT.chat.completions.parse,
            CHAT | {"tools": [openai.pydantic_function_tool(Patch)]},
            lambda it: it.choices[0].message.tool_calls[0].function.parsed_arguments.name,
        ),
        (GPT.responses.create, {"model": "m", "input": "hi"}, lambda it: it.to_dict()),
        (GPT.responses.parse, {"model": "m", "input": "hi", "text_format": Patch}, lambda it: it.output_parsed.name),
        (GPT.embeddings.create, {"model": "m", "input": "hi"}, lambda it: it.to_dict()),
        (CLAUDE.messages.create, CHAT | {"max_tokens": 9}, lambda it: it.to_dict()),
        (CLAUDE.messages.parse, CHAT | {"max_tokens": 9, "output_format": Patch}, lambda it: it.parsed_output.name),
    ],
)
def test_a_model_call_is_a_step(method, arguments, read, is_annotated):
    result = result_of(method, **arguments) if is_annotated else result_of(lambda: method(**arguments))
    assert read(result) == read(method(**arguments))


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


@pytest.mark.parametrize(("annotation", "value"), [(T, Patch()), (list[T], [Patch()]), (Page[T], Page[Patch](items=[Patch()]))])
def test_a_type_variable_stands_for_the_class_of_the_result(annotation, value):
    def load() -> annotation:
        return value

    assert result_of(load) == value


def test_unset_fields_of_a_result_stay_unset():
    def extract() -> list[Patch]:
        return [Patch(name="Ann"), Patch(email=None)]

    assert [it.model_dump(exclude_unset=True) for it in result_of(extract)] == [{"name": "Ann"}, {"email": None}]


class Update(pydantic.BaseModel):
    kind: Literal["update"] = "update"
    id: UUID = pydantic.Field(default_factory=uuid4)
    patches: list[Patch] = []
    notify: bool = True


def test_an_input_omits_the_unset_fields_that_its_receiver_restores():
    @agent
    def typed(update: Update): ...

    @agent
    def untyped(update): ...

    (update := Update()).patches.append(Patch(email=None))
    assert typed._encode_input(update) == {"kind": "update", "id": str(update.id), "patches": [{"email": None}]}
    assert untyped._encode_input(update) == update.model_dump(mode="json")


def test_unset_fields_stay_unset_in_the_result_of_an_agent_and_in_a_message(tmp_path):
    @agent
    def extract(_: None, task) -> list[Patch]:
        assert task.metadata == {}
        return [Patch(name="Ann"), Patch(email=None)]

    @workflow
    async def edit(_: None):
        patches = [*await call(extract, None), *Update(**(message := await receive())).patches]
        return [it.model_dump(exclude_unset=True) for it in patches], message["notify"], await call("extract", None)

    with LocalCluster(tmp_path, size=1) as cluster:
        cluster.serve(extract, edit)
        cluster.client.start(edit, None, id="e")
        cluster.client.send_message("e", Update(patches=[Patch(email=None)]))
        patches, notify, untyped = cluster.client.result("e", timeout=30)
    assert patches == [{"name": "Ann"}, {"email": None}, {"email": None}]
    assert notify and untyped[0] == Patch(name="Ann").model_dump()


def handled(body, kind, read):
    async def function():
        try:
            await step(lambda: body(), name="body")
        except kind as error:
            return read(error)

    value = (execution := Execution()).replayed(function)
    assert "SECRET" not in str(execution.entries)
    return value


@pytest.mark.parametrize(("library", "create"), [(openai, GPT.chat.completions.create), (anthropic, CLAUDE.messages.create)])
def test_a_handler_reads_a_rate_limit(library, create):
    def read(error):
        return type(error.response), error.response.headers["x-ratelimit-reset"], error.response.json(), error.response.request.method

    seen = handled(lambda: create(model="busy", messages=[], max_tokens=9), library.RateLimitError, read)
    assert seen == (httpx2.Response, "7", {"a": 1}, "POST")


@pytest.mark.parametrize(("path", "kept"), [("/SECRET", ""), ("/orders", "/orders")])
def test_a_handler_reads_the_request_without_its_credentials(path, kept):
    request = httpx.Request("PUT", f"http://ann:SECRET@shop.test:81{path}?key=SECRET", headers={"key": "SECRET"}, content="SECRET")

    def send():
        raise httpx.ConnectError("cannot reach /orders", request=request)

    assert handled(send, httpx.RequestError, lambda it: str(it.request.url)) == f"http://shop.test:81{kept}"


def test_a_handler_reads_the_output_of_a_process():
    def run():
        subprocess.run(r"printf 'a\377'; false", shell=True, check=True, capture_output=True)

    assert handled(run, subprocess.CalledProcessError, lambda it: (it.returncode, it.stdout, it.stderr)) == (1, b"a\xff", b"")


def test_a_handler_catches_a_validation_error():
    def read(error):
        return str(error), error.title, error.errors(include_url=False), error.json(include_url=False)

    with pytest.raises(pydantic.ValidationError) as original:
        Update(kind="other", patches=[{"name": 1}])
    assert handled(lambda: Update(kind="other", patches=[{"name": 1}]), pydantic.ValidationError, read) == read(original.value)


def test_a_validation_error_does_not_hide_that_its_details_are_too_large():
    assert handled(lambda: Update(patches=[1] * 200), pydantic.ValidationError, lambda it: hasattr(it, "errors")) is False
