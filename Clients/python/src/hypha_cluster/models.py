"""The resources that the client returns. They keep fields of newer nodes, which `model_extra` lists."""

from base64 import b64decode
from datetime import datetime
from typing import Annotated, Any, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, model_validator

from ._file import File, is_reference
from ._packing import LARGE_BYTES

TaskStatus = Literal["open", "claimed", "waiting", "completed", "failed", "expired", "cancelled"]
ExecutionStatus = Literal["running", "paused", "completed", "failed", "cancelled"]
ChatRole = Literal["owner", "admin", "member", "guest"]
#: A writer can put a reference to any value in the place of an object.
_Metadata = Annotated[dict[str, Any], BeforeValidator(lambda it: it if isinstance(it, dict) else {"value": it})]


class _Model(BaseModel):
    model_config = ConfigDict(extra="allow", defer_build=True)


class OutputText(str):
    """A text in `task_output`. The texts of parallel steps arrive interleaved."""

    #: The name of the step that has produced it, if any.
    step: str | None


class Retraction(OutputText):
    """An empty text in `task_output`. A step has begun another try, so the pieces of its earlier one no longer count."""

    step: str
    #: The indexes of those pieces among all that the iterator has yielded.
    indexes: list[int]


class Event(_Model):
    """An event on a topic."""

    id: str
    topic: str
    type: str
    source: str
    data: Any = None
    correlation_id: Any = None
    response_topic: Any = None
    response_event: Any = None
    timestamp: datetime
    #: The publisher's trace (W3C Trace Context).
    traceparent: Any = None
    #: In a subscription: the position after this event, at which any node can resume.
    cursor: str | None = None
    #: In a queue group: greater than 1 if the event may have been delivered before.
    attempt: int | None = None

    @property
    def is_live(self) -> bool:
        """Whether the event's topic is live, so that the event is not stored."""
        return (self.model_extra or {}).get("seq") == 0


class Signal(_Model):
    """A score that rewards raise, penalties lower, and time decays."""

    scope: str
    pattern: str
    strength: float


class SignalEvent(_Model):
    """A proposal, a reward, a penalty or another event that changes the signals of a scope."""

    id: str
    type: Literal["proposal", "ready", "test", "reward", "penalty"]
    scope: str
    agent_id: str
    trace_id: str
    parent_ids: list[str] = Field(default_factory=list)
    #: Has the `pattern`, the `value` and the sender's own fields.
    payload: _Metadata
    #: The patterns that it has changed.
    signals: list[str] = Field(default_factory=list)
    timestamp: datetime
    #: The sender's trace (W3C Trace Context).
    traceparent: Any = None
    #: In a stream: the position after this event, at which any node can resume.
    cursor: str | None = None


class Rank(_Model):
    """How often a pattern succeeds. The counts are sums of weights, in which older outcomes weigh less."""

    pattern: str
    successes: float
    failures: float
    #: From 0 to 1, with the limits of its 95 % interval.
    success_rate: float
    success_rate_low: float
    success_rate_high: float


class QueueGroup(_Model):
    """The status of a queue group. `pending` and `dead_lettered` cover only the responding node."""

    group: str
    consumers: int
    open: int
    pending: int
    dead_lettered: int
    dropped: int


class Message(_Model):
    """A direct message."""

    id: str
    sender: str
    receiver: str
    message_type: str
    content: Any
    correlation_id: str | None = None
    metadata: _Metadata
    timestamp: datetime
    #: Above 1 if a receiver may have had it before.
    attempt: int = 1


class ChatInfo(_Model):
    """A chat in a list."""

    id: str
    chat_type: Literal["group", "private"]
    created_by: str
    participants: list[str]
    topic: str | None
    join: Literal["open", "invite"]


class ChatMember(_Model):
    agent_id: str
    role: ChatRole
    #: As the client's node sees it. An agent on the other side of a partition is absent.
    present: bool


class ChatMessage(_Model):
    id: str
    chat_id: str
    sender: str = Field(alias="from")
    to: str | None = None
    content: Any
    is_private: bool
    timestamp: datetime
    #: The sender's trace (W3C Trace Context).
    traceparent: str | None = None


class Speaker(_Model):
    """The turn in a chat, the agents that wait for it, and the rules."""

    current_speaker: str | None
    #: The fencing token of the current turn.
    token: int | None
    expires_at: datetime | None
    #: The next speaker comes first.
    queue: list[str]
    order: Literal["fifo", "priority"]
    slot_ms: int
    max_messages: int | None = None
    moderator: str | None = None
    required: bool
    strict: bool


class Vote(_Model):
    id: str
    question: str
    options: list[str]
    status: Literal["open", "decided", "undecided", "cancelled"]
    #: The option with the most ballots, once the vote is decided.
    outcome: str | None
    undecided_by: Literal["quorum", "tie"] | None
    #: The number of ballots for each option.
    counts: dict[str, int]
    #: The agents whose ballots count.
    voted: list[str]
    deadline_at: datetime


class LostWrite(_Model):
    """A write that has lost to a concurrent one (docs/reference/conflicts.md, "Lost writes")."""

    kind: Literal["overwritten_field", "void_change"]
    #: The document, such as `context/global`, and its field, such as `key/plan`.
    subject: str
    detail: str
    #: The value as JSON text, or `removed` for a deletion, or `erased`.
    lost: str
    writer: str | None


class ContextEntry(_Model):
    key: str
    value: Any = None
    agent_id: str | None
    updated_at: datetime
    expires_at: datetime | None = None
    #: For a conditional write. Entries of a list have none.
    etag: str | None = None


class Manifest(_Model):
    """A registered agent."""

    agent_id: str
    status: str
    description: str | None
    capabilities: list[Annotated[str, BeforeValidator(lambda it: it["name"] if isinstance(it, dict) else it)]]
    online_status: Literal["online", "offline"]
    agent_type: str | None = None
    resources: list[str] = Field(alias="available_resources")
    activities: list[str] = Field(alias="current_activities")
    #: In credits for each task.
    price: int | None = None
    cluster_concurrency: int | None = None
    #: The `timeout_ms`, `lease_ms` and `strict` of its tasks that set none.
    task_defaults: dict[str, Any] | None = None
    profile: _Metadata = Field(alias="public_profile")
    metadata: _Metadata


class PromptAgent(_Model):
    """An agent that consists of a model and a system prompt."""

    agent_id: str
    model: str
    system_prompt: str | None = None
    temperature: float | None = None
    max_tokens: int | None = None
    timeout_ms: int | None = None
    max_retries: int | None = None
    metadata: _Metadata | None = None


class Part(_Model):
    """A text, JSON data, a file or a link that accompanies a task or its result. Set one of the first five."""

    text: str | None = None
    data: Any = None
    blob: File | None = None
    base64: str | None = None
    url: str | None = None
    filename: str | None = None
    media_type: str | None = None
    metadata: _Metadata | None = None

    @model_validator(mode="before")
    @classmethod
    def _from_loaded(cls, fields: Any) -> Any:
        """Puts a value that was loaded from a blob into the field for its type."""
        if not isinstance(fields, dict):
            return fields
        if not isinstance(blob := fields.get("blob"), File | bytes | None) and not is_reference(blob):
            fields = fields | {"blob": None, "data": blob}
        return fields | {"text": fields["data"], "data": None} if _is_long_text(fields.get("data")) else fields

    def _for_request(self) -> dict[str, Any]:
        """`text` and `base64` cannot hold a reference, so large content travels in `data` or `blob`."""
        fields = {name: value for name, value in self if value is not None}
        if _is_long_text(self.text):
            fields["data"] = fields.pop("text")
        if _is_long_text(self.base64):
            data = b64decode(fields.pop("base64"), validate=True)
            fields["blob"] = File.from_bytes(data, media_type=self.media_type, name=self.filename)
        return fields


def _is_long_text(value: Any) -> bool:
    return isinstance(value, str) and len(value.encode(errors="replace")) > LARGE_BYTES


class TokenUsage(_Model):
    prompt_tokens: int
    completion_tokens: int
    total_tokens: int


class CallEstimate(_Model):
    """The likely size of a prompt, and the most that its call can use. Costs are in dollars, or None without a price."""

    route: str
    prompt_tokens: int
    prompt_cost: float | None
    max_prompt_tokens: int
    max_completion_tokens: int
    max_cost: float | None


class Attempt(_Model):
    attempt: int
    agent_id: str
    started_at: datetime
    ended_at: datetime | None
    error: str | None
    token_usage: TokenUsage | None = None
    #: In dollars.
    cost: float | None = None


class Failure(_Model):
    """Why an operation, a task or an execution has failed, or why an execution has paused."""

    #: `failed`, `timeout`, `cancelled`, `deadline`, `deleted`, `limit`, `mismatch` or `bug`.
    code: str
    message: str
    step: str | None = None
    #: The name of the exception's class.
    type: str | None = None
    fields: _Metadata = Field(default_factory=dict)
    traceback: str | None = None


class Cleanup(_Model):
    """The progress of a function's cleanup after a cancellation or a deadline."""

    status: Literal["pending", "running", "completed", "failed", "timed_out", "skipped"]
    error: Failure | None = None


class WorkWarning(_Model):
    """A sign that work may have had an effect that its result does not show, such as a second payment."""

    #: `repeated_step`, `repeated_attempt`, `abandoned_step`, `double_execution`, `unread_message` or `child`.
    code: str
    message: str
    task_id: str | None = None
    step: str | None = None
    execution_id: str | None = None
    #: The 20 oldest unread messages.
    message_ids: list[str] = []


class Step(_Model):
    """An operation in the journal of a task."""

    name: str
    #: `step`, `call`, `sleep`, `receive`, `question` or `marker`.
    kind: str
    status: Literal["open", "completed", "failed", "cancelled", "abandoned"]
    #: The beginning of its arguments.
    preview: str | None = None
    value: Any = None
    error: Failure | None = None
    #: The child execution of a call.
    execution_id: str | None = None
    started_at: datetime
    recorded_at: datetime
    #: The agent that wrote its status, or that began a wait.
    written_by: str | None = None
    #: It ran on the losing side of a partition.
    superseded: bool = False
    #: The run of the function that has recorded it; 0 if a fork has copied it.
    run: int = 1
    #: A later run has begun, which reuses its outcome.
    replayed: bool = False
    tries: int = 1
    token_usage: TokenUsage | None = None
    #: In dollars.
    cost: float | None = None
    warning: WorkWarning | None = None


class TaskInfo(_Model):
    """The state of a posted task or of a workflow's step."""

    id: str
    description: str
    status: TaskStatus
    input: Any = None
    result: Any
    result_parts: list[Part] = Field(default_factory=list)
    #: Why its last attempt has failed.
    reason: str | None
    failure: Failure | None = None
    cleanup: Cleanup | None = None
    #: The question that its agent waits on.
    question: Any
    question_step: str | None = None
    question_digest: str | None = None
    attempts: list[Attempt]
    conversation_id: str | None = None
    token_usage: TokenUsage | None = None
    #: In dollars, with that of its descendants.
    cost: float | None = None
    warnings: list[WorkWarning] = Field(default_factory=list)
    concurrency_key: str | None = None
    #: The task or execution that holds the key for which it waits.
    key_holder_id: str | None = None
    #: Its place in the queue of its key.
    waiting_for: str | None = None

    @property
    def has_ended(self) -> bool:
        return self.status not in ("open", "claimed", "waiting")


class Wait(_Model):
    step: str
    why: str
    needs_agent: bool = False


class Execution(_Model):
    """One run of a workflow. In a list it lacks `input` and `waiting`."""

    id: str
    workflow: str
    #: For a run or a call of one agent, that agent. Otherwise the workflow.
    name: str = ""
    status: ExecutionStatus
    input: Any = None
    output: Any
    error: Annotated[str | None, BeforeValidator(lambda it: it["message"] if isinstance(it, dict) else it)]
    failure: Failure | None = None
    cleanup: Cleanup | None = None
    parent_id: str | None = None
    concurrency_key: str | None = None
    #: The task or execution that holds the key for which it waits.
    key_holder_id: str | None = None
    labels: dict[str, str] = Field(default_factory=dict)
    started_at: datetime
    completed_at: datetime | None
    conversation_id: str | None = None
    token_usage: TokenUsage | None = None
    #: In dollars, with that of its descendants.
    cost: float | None = None
    warnings: list[WorkWarning] = Field(default_factory=list)
    waiting: list[Wait] = Field(default_factory=list)

    @property
    def has_ended(self) -> bool:
        return self.status not in ("running", "paused")


class Approval(_Model):
    """An approval or a question that waits for a person. In a call, `parent_id` is the calling execution."""

    kind: Literal["approval", "question"]
    #: None for the question of a posted task.
    execution_id: str | None
    parent_id: str | None = None
    task_id: str | None = None
    workflow: str | None
    step: str
    question: Any
    #: An answer counts only while the question has this digest.
    question_digest: str | None = None
    by: list[str]
    asked_at: datetime
    deadline_at: datetime | None


class Schedule(_Model):
    name: str
    workflow: str
    input: Any = None
    cron: str | None = None
    timezone: str | None = None
    every_ms: int | None = None
    overlap: Literal["skip", "allow"]
    missed: Literal["last", "none", "all"]
    next_at: datetime | None
    paused: bool
    #: The reason why it no longer runs, such as the deletion of its workflow or the expiry of its author's token.
    stopped: str | None
    #: The reason why the last run that was due has not started, such as its author's rate limit.
    refused: str | None = None


class LogLine(_Model):
    created_at: datetime
    level: str
    message: str
    agent_id: str
    execution_id: str | None
