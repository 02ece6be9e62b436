from dataclasses import dataclass

from hypha_cluster import AsyncTask, NonRetryableError, Task, agent, idempotency_key

ORDERS = {"A17": 40.0, "B42": 250.0}
EARLIER_REFUNDS = {"kim": 3}
PAYMENTS: dict[str, float] = {}


@dataclass
class Brief:
    order: str
    amount: float
    feedback: str = ""


@dataclass
class Draft:
    brief: Brief
    text: str


@agent
def triage(message: str, task: Task) -> bool:
    """Decides whether a message asks for a refund."""
    question = f'A customer wrote: "{message}"\nWhat does the customer want?'
    answer = task.chat(question, max_tokens=20, temperature=0)
    task.log(f"the model says: {answer}")
    return "refund" in answer.lower()


@agent
def order_amount(order: str) -> float:
    if order not in ORDERS:
        raise NonRetryableError(f"there is no order {order}")
    return ORDERS[order]


@agent
def count_refunds(customer: str) -> int:
    return EARLIER_REFUNDS.get(customer, 0)


@agent
async def write(brief: Brief, task: AsyncTask) -> Draft:
    prompt = f"Tell a customer in two sentences that we will refund ${brief.amount:.2f} for order {brief.order}."
    return Draft(brief, await task.chat(f"{prompt} {brief.feedback}", max_tokens=80))


@agent
def review(draft: Draft) -> str:
    """Returns feedback for the writer, or nothing if the draft is good."""
    missing = [fact for fact in (draft.brief.order, f"${draft.brief.amount:.2f}") if fact not in draft.text]
    return f"You must mention {' and '.join(missing)}." if missing else ""


def pay(order: str, amount: float) -> str:
    # Like a real payment provider, this ignores a second request with the same key.
    PAYMENTS.setdefault(idempotency_key(), amount)
    return f"refund-{order}"
