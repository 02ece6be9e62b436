"""Claims that end without an attempt."""

from support.journal import Holder


def test_a_returned_task_keeps_its_attempts_and_losses(three):
    holder = Holder.of_task(three[0], max_attempts=1)
    assert holder.send("fail", returned=True).status_code == 400
    holder.fail(lost=True)
    for _ in range(12):
        holder.take().fail(lost=True, returned=True)
    assert (holder.take().task["attempt"], holder.task["losses"], len(holder.view()["attempts"])) == (1, 1, 2)


def test_the_model_calls_of_each_claim_are_counted_once(three):
    holder, usage = Holder.of_task(three[0]), [{"model": "m", "prompt_tokens": 1, "completion_tokens": 2}]
    for _ in range(2):
        holder.report("suspend", usage=usage)
        holder.report("suspend", usage=usage)
        holder.take()
    [attempt] = holder.report("complete", usage=usage)["attempts"]
    assert attempt["token_usage"]["total_tokens"] == 9
