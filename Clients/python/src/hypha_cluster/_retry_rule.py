"""What an error means for a retry. All clients follow the table in docs/reference/retries.md."""

from __future__ import annotations

from typing import NamedTuple

from ._retry_table import RETRY_TABLE
from .errors import APIError, ClusterUnreachable


class RetryRule(NamedTuple):
    may_have_run: bool
    changes_node: bool
    #: `backoff`, `retryAfter` or `never`.
    wait: str


def retry_rule(error: APIError | ClusterUnreachable) -> RetryRule:
    if isinstance(error, ClusterUnreachable):
        names = ["no response" if error.maybe_executed else "no connection"]
    else:
        names = [error.reason or "", error.code, f"HTTP {error.status}", "any other error"]
    return next(RetryRule(*RETRY_TABLE[name]) for name in names if name in RETRY_TABLE)
