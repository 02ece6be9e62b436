"""The options and decisions that all integrations interpret in the same way."""

from __future__ import annotations

from .._durable.retry import Retry
from .._durable.waits import Decision


def check_options(retry: object, approvers: object) -> None:
    if not isinstance(retry, Retry | None):
        raise TypeError(f"retry: expected a policy such as Retry(attempts=3), found {retry!r}")
    if isinstance(approvers, str):
        raise TypeError(f"approvers: expected a list, such as [{approvers!r}]")


def rejection_reason(decision: Decision) -> str | None:
    """The approver's text for the model. The console sends it as `comment`."""
    match decision.data:
        case str(reason) | {"comment": str(reason)} | {"reason": str(reason)}:
            return reason or None
    return None
