"""The size of the load for agents of the Soorma SDK, and the check of their tool invocations."""

import os

from support.cluster import SOAK
from support.sdk import Program

TASKS = int(os.environ.get("HYPHA_SOORMA_TASKS", 200 if SOAK else 60))
IN_FLIGHT = int(os.environ.get("HYPHA_SOORMA_IN_FLIGHT", "8"))
SECONDS = 60 + TASKS / 4


def check_invocations(listener: Program, tool: Program, workers: list[Program]):
    """Checks that each tool invocation was handled once and got one result, and that there were no other invocations.
    """
    asked = listener.ids("heard", topic="action-requests", part=True)
    answered = listener.ids("heard", topic="action-results", part=True)
    # A step of a plan has the plan's id, and so has its task; parts of tasks have ids of their own.
    assert set(asked.values()) == {1}, [id for id, count in asked.items() if count > 1]
    assert asked == answered == tool.ids("invoked")
