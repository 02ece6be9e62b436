"""The exceptions of this package. Each error code of the API (docs/reference/api.md) has its own class."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Any, ClassVar

from ._advice import error_message
from ._base_errors import BlobError as BlobError
from ._base_errors import HyphaError as HyphaError
from ._new_event import NewEvent
from .models import Execution


class ClusterUnreachable(HyphaError, ConnectionError):
    """No node has responded in time. If `maybe_executed` is true, a node may have executed the request."""

    def __init__(self, message: str, maybe_executed: bool = True) -> None:
        super().__init__(message)
        self.maybe_executed = maybe_executed


class NonRetryableError(HyphaError):
    """Raise this in an agent to fail its task without further attempts."""


class TaskCancelled(BaseException):
    """Interrupts an agent's plain function when its task is no longer needed.

    Like `asyncio.CancelledError`, which an async function receives instead, it passes through `except Exception`.
    """


class ModelError(HyphaError):
    """The cluster or a provider has refused a model call."""

    def __init__(self, message: str, status: int | None = None) -> None:
        super().__init__(message)
        self.status = status


class EventsMissed(HyphaError):
    """Events were deleted before a subscriber had received them. The subscription continues after the gap."""


class PublishFailed(HyphaError):
    """Some events of `publish_many` were refused. All others are published."""

    def __init__(self, failures: list[tuple[NewEvent, Exception]]) -> None:
        super().__init__(f"{len(failures)} of the events were refused; the first: {failures[0][1]}")
        #: Each refused event, with the exception that `publish` raises for it.
        self.failures = failures


class ExecutionFailed(HyphaError):
    """An execution has failed or was cancelled."""

    def __init__(self, execution: Execution) -> None:
        super().__init__(f"execution {execution.id} of {execution.workflow} is {execution.status}: {execution.error}")
        self.execution = execution
        #: The code, the failed step, and the type and fields of the exception.
        self.failure = execution.failure


class Cancelled(BaseException):
    """The task was cancelled or has passed its deadline. Every operation without an outcome raises this, except in cleanup.

    It passes through `except Exception`. In async code it is also an `asyncio.CancelledError`.
    `code` is `cancelled` or `deadline`.
    """

    def __init__(self, message: str = "the task was cancelled", code: str = "cancelled") -> None:
        super().__init__(message)
        self.code = code


class RetryAfter(HyphaError):
    """Raise this in a step to choose the delay before its next try, in seconds or as a timedelta."""

    def __init__(self, delay: float | timedelta, message: str = "the step has asked for another try") -> None:
        super().__init__(message)
        self.delay = delay


class OperationFailed(HyphaError):
    """An operation has failed for good, and every replay raises this again. If it is not caught, the function fails."""

    def __init__(self, step: str, error: Mapping[str, Any], description: str | None = None) -> None:
        #: The operation's name in the journal.
        self.step = step
        #: Such as `failed`, `timeout`, `cancelled` or `limit`.
        self.code: str = error.get("code", "failed")
        #: The name of the original exception's class, if there was an exception.
        self.type: str | None = error.get("type")
        #: The attributes of that exception, as JSON.
        self.fields: dict[str, Any] = dict(error.get("fields") or {})
        self.reason: str = error.get("message", self.code)
        Exception.__init__(self, f"{description or step}: {self.reason}")


class StepFailed(OperationFailed):
    """A step has failed in all its tries.

    If possible, this is also an instance of the class that the step has raised, and has that exception's attributes.
    """


class CallFailed(OperationFailed):
    """A call has failed after all its attempts, or was cancelled."""

    #: The child execution.
    execution_id: str = ""


class WaitTimedOut(OperationFailed, TimeoutError):
    """The `timeout` of `ask`, `receive` or `wait_for` has passed."""


class OperationRefused(OperationFailed):
    """The cluster has not recorded an operation, because it is invalid, forbidden or beyond a limit."""


class ReplayDiverged(BaseException):
    """A function does not match its journal, or could not be replayed safely. Catching this does not let it continue."""


class APIError(HyphaError):
    """An error response of a node. `field` names the invalid field, parameter or header, if there is one."""

    code: str = "unknown"
    #: For some errors, a more specific name than `code`, such as `turn_ended` (docs/reference/api.md).
    reason: str | None = None
    _classes: ClassVar[dict[str, type[APIError]]] = {}

    def __init__(self, message: str, status: int | None = None, field: str | None = None) -> None:
        super().__init__(message)
        self.message = message
        #: None for an error on a WebSocket.
        self.status = status
        self.field = field
        #: The header Retry-After, in seconds.
        self.retry_after: float | None = None

    def __init_subclass__(cls) -> None:
        APIError._classes.setdefault(cls.code, cls)

    @staticmethod
    def from_body(body: dict[str, Any], status: int | None = None) -> APIError:
        code = str(body.get("code", APIError.code))
        error = APIError._classes.get(code, APIError)(error_message(body), status, body.get("field"))
        error.code = code
        if "reason" in body:
            error.reason = body["reason"]
        if isinstance(error, ChatRenamed):
            error.new_id = body.get("new_id")
        return error


class InvalidRequest(APIError):
    """A value is missing, has the wrong type or is out of range."""

    code = "invalid_request"


class InvalidJSON(APIError):
    """The body is not JSON."""

    code = "invalid_json"


class UnknownField(APIError):
    """The route has no such field or query parameter."""

    code = "unknown_field"


class Unauthenticated(APIError):
    """The token is missing, invalid or revoked."""

    code = "unauthenticated"


class Forbidden(APIError):
    """The caller lacks a grant."""

    code = "forbidden"


class NotFound(APIError):
    """This node does not know the resource."""

    code = "not_found"


class UnknownRoute(APIError):
    """There is no such path."""

    code = "unknown_route"


class MethodNotAllowed(APIError):
    """The path does not support this method."""

    code = "method_not_allowed"


class RequestTimeout(APIError):
    """The request arrived too slowly."""

    code = "request_timeout"


class Conflict(APIError):
    """The request contradicts the current state."""

    code = "conflict"


class JournalChanged(Conflict):
    """The task's journal has another head than the request names."""

    code = "journal_changed"


class ClaimLost(Conflict):
    """The agent no longer holds the task."""

    code = "claim_lost"


class ExecutionPaused(Conflict):
    """The execution is paused, and begins no calls."""

    code = "paused"


class ChatRenamed(Conflict):
    """Two chats were created with one id, and the agent's chat has lost it. A `Chat` switches to `new_id` by itself."""

    code = "chat_renamed"
    #: None for a member of both chats, which has to choose one of the ids in the message.
    new_id: str | None = None


class Gone(APIError):
    """The position is no longer available."""

    code = "gone"


class PreconditionFailed(APIError):
    """`If-Match` or `If-None-Match` does not hold."""

    code = "precondition_failed"


class TooLarge(APIError):
    """The request or the resulting write is too large."""

    code = "too_large"


class UnsupportedMediaType(APIError):
    """The body is not sent as plain JSON."""

    code = "unsupported_media_type"


class RangeNotSatisfiable(APIError):
    """The requested range is outside the blob."""

    code = "range_not_satisfiable"


class ExpectationFailed(APIError):
    """`Expect` has an unknown value."""

    code = "expectation_failed"


class Misdirected(APIError):
    """The node does not serve this `Host`."""

    code = "misdirected"


class TooMuchWork(APIError):
    """The request needs more work than one request may use."""

    code = "too_much_work"


class UnknownBlob(APIError):
    """A value refers to a blob that was never uploaded, or has been deleted."""

    code = "unknown_blob"


class UpgradeRequired(APIError):
    """The path accepts only WebSocket connections."""

    code = "upgrade_required"


class RateLimited(APIError):
    """The caller has exceeded its rate limit."""

    code = "rate_limited"


class BudgetExceeded(APIError):
    """A budget does not cover the model call."""

    code = "budget_exceeded"


class HeadersTooLarge(APIError):
    """The URL and the headers exceed 16 KiB."""

    code = "headers_too_large"


class InternalError(APIError):
    """A bug; please report it."""

    code = "internal_error"


class UnreadableValue(APIError):
    """A stored value does not have its declared shape; please report it."""

    code = "unreadable_value"


class NotSupported(APIError):
    """The route does not support this header or transport."""

    code = "not_implemented"


class Unavailable(APIError):
    """This node cannot handle the request now."""

    code = "unavailable"


class CatchingUp(APIError):
    """This node is still reading its peers' data."""

    code = "catching_up"


class ClockNotReached(APIError):
    """This node lacks writes that `Hypha-Clock` names."""

    code = "clock_not_reached"


class NoMajority(APIError):
    """The request needs a majority of the nodes, and this side of a partition has none."""

    code = "no_majority"


class BlobLost(APIError):
    """A stored value refers to a blob of which no member has an intact copy. Upload it again, or restore a backup."""

    code = "blob_lost"


class OutcomeUnknown(APIError):
    """The request may have taken effect, for example at a coordinator that has not responded."""

    code = "outcome_unknown"


class AckTimeout(APIError):
    """The write is stored here, but too few nodes have confirmed it."""

    code = "ack_timeout"


class NoReply(APIError):
    """The request event is published, and no reply has arrived in time."""

    code = "no_reply"


class UnsupportedVersion(APIError):
    """The request is not HTTP/1.0 or HTTP/1.1."""

    code = "unsupported_version"


class LimitReached(APIError):
    """A limit on stored data is reached."""

    code = "limit_reached"


class DiskFull(APIError):
    """This node's disk is full."""

    code = "disk_full"


class BacklogFull(APIError):
    """A consumer of the event is too far behind."""

    code = "backlog_full"
