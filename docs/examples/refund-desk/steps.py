from dataclasses import dataclass

from hypha_cluster import AsyncTask, NonRetryableError, Task, agent

ORDERS = {"A17": 40.0, "B42": 250.0}
EARLIER_REFUNDS = {"kim": 3}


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


@agent
def pay(brief: Brief, task: Task) -> str:
    # A real agent calls the payment provider here, with the order as its idempotency key.
    task.client.set_context(brief.order, brief.amount, namespace="payments")
    return f"refund-{brief.order}"
