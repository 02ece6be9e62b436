"""The joined output of a task has the chunks of each step once."""

from support.journal import Holder, attempt, step
from support.world import call


def write(holder: Holder, text: str, name: str, number: int = 1):
    holder.report("output", **{"text": text, "step": name, "try": number})


def test_a_repeated_step_supersedes_its_chunks_and_a_replayed_one_keeps_them(one):
    holder = Holder.of_task(one)
    holder.append(attempt())
    write(holder, "failed ", "a#1")
    write(holder, "one ", "a#1", 2)
    holder.append(step("a#1"))
    write(holder, "crashed ", "b#1", 2)
    write(holder, "silent when repeated ", "c#1")
    holder.report("output", text="outside")
    holder.fail(lost=True)
    holder.take().append(attempt())
    write(holder, "two ", "b#1")
    holder.append(step("b#1"), step("c#1"))
    holder.report("output", text="outside")
    assert holder.report("complete", journal=holder.head)["result"] == "one two outside"
    chunks = [event["data"] for event in call(one, "GET", f"/api/tasks/{holder.id}/events")["events"] if event["type"] == "chunk"]
    assert [(chunk["try"], chunk["text"]) for chunk in chunks if chunk.get("step") == "a#1"] == [(1, "failed "), (2, "one ")]


def test_a_function_that_continues_from_memory_keeps_all_its_output(one):
    holder = Holder.of_task(one)
    holder.append(attempt())
    holder.report("output", text="before ")
    holder.suspend()
    holder.take().append(step("a#1"))
    holder.report("output", text="after")
    assert holder.report("complete", journal=holder.head)["result"] == "before after"
