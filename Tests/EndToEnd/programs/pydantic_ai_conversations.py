"""The stored conversations of `hypha_cluster.pydantic_ai`. pytest runs them in the frameworks' environment."""

import asyncio
import json
import os

import pytest
from hypha_cluster import NonRetryableError, sleep, start, step, workflow
from hypha_cluster.errors import ExecutionFailed
from hypha_cluster.pydantic_ai import HyphaDurability, stored_messages
from hypha_cluster.testing import eventually
from pydantic_ai import Agent, ApprovalRequired, BinaryContent, ModelHTTPError, ModelResponse, RunContext, TextPart, Tool, UserError
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.models.function import FunctionModel

from programs import pydantic_ai_checks
from programs.pydantic_ai_checks import clerk, effects, pay, payment

cluster, desk = pydantic_ai_checks.cluster, pydantic_ai_checks.desk


def test_a_conversation_is_stored_once_with_its_images_and_can_be_deleted(desk):
    image = os.urandom(200_000)

    def count(messages, _):
        effects.append("model")
        assert messages[0].parts[1].content[1].data == image
        return ModelResponse([TextPart(str(len(messages)))])

    assistant = Agent(FunctionModel(count), system_prompt="Count", capabilities=[HyphaDurability(store_conversations=True)])

    async def talk(id: str | None) -> str:
        return (await assistant.run(["Look", BinaryContent(image, media_type="image/png")], conversation_id=id)).output

    desk.serve(talk, durable=True)
    client, talk = desk.client, desk.definition
    desk.cluster.crash(before_record="save_turn")
    assert client.execute(talk, None, conversation="ann", timeout=60) == "1"
    # These two have no concurrency key.
    assert sorted(client.result(it.id, timeout=60) for it in [client.start(talk, "ann") for _ in range(2)]) == ["3", "5"]
    assert len(asyncio.run(stored_messages("ann", client))) == 6 and len(effects) == 3
    assert client.execute(talk, None, timeout=60) == "1"
    client.delete_conversation("ann")
    assert client.execute(talk, "ann", timeout=60) == "1"


@pytest.mark.parametrize("entry", ["run", "run_sync"])
def test_a_cancelled_turn_adds_nothing_to_the_history(desk, entry):
    tools = [pay, Tool(pay, name="sign", requires_approval=True)]
    assistant = clerk([payment(1)], [payment(2), ("sign", {"order": 3})], tools=tools, store_conversations=True)

    async def run(text: str) -> str:
        return (await assistant.run(text)).output

    desk.serve(run if entry == "run" else lambda text: assistant.run_sync(text).output, durable=True)
    client, talk = desk.client, desk.definition
    desk.id = client.start(talk, "one", conversation=entry).id
    desk.suspended()
    client.cancel(desk.id)
    eventually(lambda: client.execution(desk.id).status == "cancelled", "it has cleaned up")
    assert stored(desk, entry) == [] and effects.count("pay 1") == 1


def stored(desk, id):
    parts = [part for it in asyncio.run(stored_messages(id, desk.client)) for part in it.parts]
    return [it.content for it in parts if it.part_kind in ("user-prompt", "tool-return")]


def serve_turns(desk, assistant, id, **options):
    async def talk(text: str) -> str:
        return (await assistant.run(text, conversation_id=id)).output

    desk.serve(talk, **options)
    return desk.client, desk.definition


def test_a_failed_turn_enters_the_history_when_its_retry_completes(desk):
    def mail() -> str:
        eventually(lambda: "pay 2" in effects, "the parallel tool has run")
        if "fix" not in effects:
            raise NonRetryableError("down")
        return "sent"

    assistant = clerk([payment(1)], [("mail", {}), payment(2)], tools=[pay, mail], store_conversations=True)
    client, talk = serve_turns(desk, assistant, "failed", durable=True)
    with pytest.raises(ExecutionFailed):
        client.execute(talk, "one", id="failed", timeout=60)
    assert stored(desk, "failed") == []
    effects.append("fix")
    client.result(client.retry("failed").id, timeout=60)
    assert stored(desk, "failed") == ["one", "paid 1", "sent", "paid 2"]
    assert [it for it in effects if "pay" in it] == ["pay 1", "pay 2"]


def test_a_refused_prompt_does_not_fail_later_turns(desk):
    def respond(messages, _):
        if "forbidden" in str(messages):
            raise ModelHTTPError(400, "strict")
        return ModelResponse([TextPart("fine")])

    assistant = Agent(FunctionModel(respond), capabilities=[HyphaDurability(store_conversations=True)])
    client, talk = serve_turns(desk, assistant, "refused", durable=True)
    with pytest.raises(ExecutionFailed):
        client.execute(talk, "forbidden", timeout=60)
    assert client.execute(talk, "two", timeout=60) == "fine"


def test_a_child_that_is_cancelled_and_retried_has_one_turn(desk):
    async def hang() -> str:
        effects.append("hang")
        if "fix" not in effects:
            await sleep(600)
        return "done"

    def check():
        eventually(lambda: "hang" in effects, "the child waits", 60)
        if "fix" not in effects:
            raise NonRetryableError("down")

    async def parent(text: str):
        child = await start(talk, text)
        await step(check)
        await child.result()

    assistant = clerk([payment(1)], [("hang", {})], tools=[pay, hang], store_conversations=True)
    client, talk = serve_turns(desk, assistant, "child", durable=True)
    desk.serve(parent, workflow)
    with pytest.raises(ExecutionFailed):
        client.execute(desk.definition, "one", id="parent", timeout=60)
    effects.append("fix")
    client.result(client.retry("parent").id, timeout=60)
    assert stored(desk, "child") == ["one", "paid 1", "done"]


def test_a_stored_conversation_refuses_another_history(desk):
    history, assistant = clerk().run_sync("Hi").all_messages(), clerk(store_conversations=True)

    async def run():
        with pytest.raises(UserError) as refusal:
            await assistant.run("Hi", message_history=history)
        return str(refusal.value)

    desk.start(run)
    assert "pass conversation_id=" in desk.result()


def spans(desk, type):
    found = (it.get("metadata", {}).get("span", {}) | {"preview": it.get("preview")} for it in json.loads(desk.steps()))
    return [it for it in found if it.get("type") == type]


@pytest.mark.parametrize("streams", [False, True])
def test_the_steps_tell_a_payment_from_a_request_for_approval_and_from_a_denial(desk, streams):
    def careful(ctx: RunContext, order: int) -> str:
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        return pay(order)

    def decide(_, requests):
        return requests.build_results(approvals={it.tool_call_id: it.tool_name == "careful" for it in requests.approvals})

    async def run():
        assistant = clerk([("careful", {"order": 1})], [payment(2)], tools=[careful, Tool(pay, requires_approval=True)],
                          capabilities=[HandleDeferredToolCalls(decide)], inbox=False)
        if not streams:
            return (await assistant.run("Hi")).output
        async with assistant.run_stream("Hi") as result:
            return await result.get_output()

    desk.start(run)
    assert desk.result().startswith("paid 1")
    assert [(it["preview"], it.get("outcome")) for it in spans(desk, "tool")] == [
        ('careful({"order": 1})', "approval_required"), ('careful({"order": 1})', None), ('pay({"order": 2})', "denied")]


def test_a_direct_call_has_the_cost_that_pydantic_ai_reports(desk):
    async def run():
        model = FunctionModel(lambda *_: ModelResponse([TextPart("Hi")], provider_name="openai"), model_name="gpt-4o")
        return float((await Agent(model, capabilities=[HyphaDurability()]).run("Hi")).usage.cost)

    desk.start(run)
    assert 0 < desk.result() == spans(desk, "model")[0]["cost"] == desk.client.task(f"{desk.id}:run").cost
