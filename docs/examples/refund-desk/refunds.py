from dataclasses import dataclass
from datetime import timedelta

from hypha_cluster import Retry, approve, call, gather, step, workflow

from steps import Brief, count_refunds, order_amount, pay, review, triage, write


@dataclass
class Ticket:
    customer: str
    order: str
    message: str


@dataclass
class Outcome:
    reply: str
    payment: str | None = None


@workflow(strict=True)
async def refund(ticket: Ticket) -> Outcome:
    if not await call(triage, ticket.message):
        return Outcome("We have passed your message on to our support team.")

    amount, earlier = await gather(call(order_amount, ticket.order), call(count_refunds, ticket.customer))

    feedback = ""
    for _ in range(3):
        draft = await call(write, Brief(ticket.order, amount, feedback))
        feedback = await call(review, draft)
        if not feedback:
            break

    if amount > 100 or earlier > 2 or feedback:
        question = f"Refund ${amount:.2f} to {ticket.customer}, and send this reply? {draft.text}"
        if not await approve(question, by=["ann"], timeout=timedelta(days=3)):
            return Outcome("We are sorry, but we cannot refund this order.")

    payment = await step(pay, ticket.order, amount, retry=Retry(attempts=5))
    return Outcome(draft.text, payment)
