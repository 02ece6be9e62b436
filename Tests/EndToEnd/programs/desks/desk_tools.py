"""The tools of the support desk, which the other files in this folder implement once in each framework.

Each of those files runs under `hypha run`, calls the model `m` at OPENAI_BASE_URL, and defines three durable agents:

- `desk(prompt)` has the tools `lookup`, `refund` and `notify`.
- `careful_desk(prompt)` is the same, but `notify` needs an approval.
- `chat(turn)` has no tools, and does one `Turn` of a stored conversation.

The tools append their effects to a ledger in DESK_FOLDER. Files in that folder inject faults into an order.
"""

import os
import random
import time
from dataclasses import dataclass
from pathlib import Path

from hypha_cluster import RetryAfter

INSTRUCTIONS = "You work at a support desk."


@dataclass
class Turn:
    conversation: str
    text: str
    #: A PNG file.
    image: bytes | None = None


def _file(order: str, suffix: str) -> Path:
    return Path(os.environ["DESK_FOLDER"]) / f"{order}.{suffix}"


def _record(order: str, effect: str):
    with open(_file(order, "ledger"), "a") as ledger:
        ledger.write(f"{effect} {os.getpid()}\n")


def large_receipt(order: str) -> str:
    """5 MB of text."""
    return random.Random(order).randbytes(2_000_000).hex(" ", 2) + "."


def lookup(order: str) -> str:
    """Looks up an order."""
    _record(order, "lookup")
    return "found"


def refund(order: str) -> str:
    """Pays the refund for an order."""
    _record(order, "refund")
    return large_receipt(order) if _file(order, "large").exists() else "paid"


def notify(order: str) -> str:
    """Sends the customer an e-mail about an order."""
    _record(order, "connect")
    for _ in range(3_000):
        if not _file(order, "blocked").exists():
            break
        time.sleep(0.1)
    if _file(order, "flaky").exists():
        _file(order, "flaky").unlink()
        raise RetryAfter(1, "the mail server is busy")
    if _file(order, "broken").exists():
        raise ConnectionError("the mail server is down")
    _record(order, "notify")
    return "sent"
