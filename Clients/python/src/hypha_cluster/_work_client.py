"""The methods of the async client for tasks, executions and approvals."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, TypeVar, overload

from . import _codecs
from ._base_client import BaseClient, polls
from ._definition import Definition, Target
from ._loading import Loader
from ._packing import LARGE_BYTES
from ._transport import logger
from ._values import (
    Duration,
    convert,
    milliseconds,
    present,
    random_id,
    segment,
    to_faithful_plain,
    to_stable_plain,
    truncate,
    without_unset,
)
from .errors import ExecutionFailed, NonRetryableError, NotFound
from .models import (
    Approval,
    Execution,
    ExecutionStatus,
    LogLine,
    OutputText,
    Part,
    Retraction,
    Step,
    TaskInfo,
    TaskStatus,
)

In = TypeVar("In")
Out = TypeVar("Out")


class _Output:
    """Turns the chunks of a task into pieces, without those of superseded tries."""

    def __init__(self) -> None:
        self.unread: list[dict[str, Any]] = []
        self._count = 0
        #: By step, the claim and the number of its latest try, and the indexes of that try's pieces.
        self._tries: dict[str, tuple[tuple[Any, int], list[int]]] = {}

    def read(self) -> Iterator[Any]:
        chunks, self.unread = [(it.get("step"), (it.get("token", 0), it.get("try", 0)), it) for it in self.unread], []
        for step, version, _ in chunks:
            if step is not None and (earlier := self._tries.setdefault(step, (version, [])))[0] < version:
                self._tries[step] = version, []
                if earlier[1]:
                    retraction = Retraction()
                    retraction.step, retraction.indexes = step, earlier[1]
                    self._count += 1
                    yield retraction
        for step, version, chunk in chunks:
            latest, indexes = (version, []) if step is None else self._tries[step]
            if version == latest:
                for piece in filter(None, [chunk["text"]]) if "text" in chunk else chunk["data"]:
                    indexes.append(self._count)
                    self._count += 1
                    if isinstance(piece, str):
                        piece = OutputText(piece)
                        piece.step = step
                    yield piece


def _instant(time: datetime | None) -> int | None:
    return None if time is None else int(time.timestamp() * 1000)


def _message(data: Any, topic: str | None, id: str | None) -> dict[str, Any]:
    plain = without_unset(to_faithful_plain(data), data, data, only_none=True)
    return {"data": plain, "id": id or random_id()} | present(topic=topic)


def _turn(conversation: str | None, concurrency_key: str | None) -> dict[str, Any]:
    return {"conversation_id": conversation, "concurrency_key": conversation if concurrency_key is None else concurrency_key}


class WorkClient(BaseClient):
    # Tasks

    def _check_deadlock(self, work: TaskInfo | Execution) -> None:
        """Refuses to wait for work that queues behind this client's task. Another owner's key may have the same name."""
        key = work.concurrency_key
        if key is None or self._attempt is None or key != self._attempt.assignment.get("concurrency_key"):
            return
        if work.key_holder_id == (self._attempt.assignment.get("execution_id") or self._attempt.id):
            raise NonRetryableError(
                f"{work.id} cannot start before this task ends, because both have the concurrency key {key}; "
                "give it another key, or do not wait for it"
            )

    async def _delete_finished(self, path: str, **filters: Any) -> int:
        count, has_more = 0, True
        while has_more:
            page = await self._transport.json("DELETE", path, **filters)
            count, has_more = count + page["deleted"], page["has_more"]
        return count

    async def post_task(
        self,
        description: str,
        input: Any = None,
        *,
        to: str | None = None,
        capability: str | None = None,
        id: str | None = None,
        parts: Sequence[Part] | None = None,
        metadata: Mapping[str, Any] | None = None,
        attempts: int | None = None,
        timeout: Duration | None = None,
        deadline: datetime | None = None,
        priority: int | None = None,
        strict: bool | None = None,
        concurrency_key: str | None = None,
        conversation: str | None = None,
    ) -> TaskInfo:
        """Posts a task for one agent, or for any with a capability. Without `input`, the agent receives `description`.

        Tasks and executions with the same `concurrency_key` run one at a time, in order. A `conversation` groups them
        as its turns, and is their key by default.
        """
        if input is None and len(description.encode()) > LARGE_BYTES:
            input, description = description, truncate(description, 1000)
        task = present(
            id=id or random_id(),
            created_by=await self._source(),
            description=description,
            input=await convert(to_stable_plain, input),
            assigned_to=to,
            skills_required=None if capability is None else [capability],
            parts=None if parts is None else [part._for_request() for part in parts],
            metadata=metadata,
            max_attempts=attempts,
            timeout_ms=milliseconds(timeout),
            deadline_at=_instant(deadline),
            priority=priority,
            strict=strict,
            **_turn(conversation, concurrency_key),
        )
        response = await self._transport.send("POST", "/api/tasks", task | self._for_task(), strict=bool(strict))
        return TaskInfo.model_validate(await self._transport.load(response))

    async def task(self, id: str) -> TaskInfo:
        """Returns a posted task, or the step `EXECUTION:STEP`."""
        return TaskInfo.model_validate(await self._transport.json("GET", f"/api/tasks/{segment(id)}"))

    async def tasks(
        self,
        *,
        status: TaskStatus | None = None,
        agent: str | None = None,
        concurrency_key: str | None = None,
        conversation: str | None = None,
    ) -> AsyncIterator[TaskInfo]:
        """Yields the posted tasks, newest first. With a `concurrency_key`, only those that hold it or wait for it."""
        async for task in self._transport.pages(
            "/api/tasks", status=status, agent_id=agent, concurrency_key=concurrency_key, conversation_id=conversation
        ):
            yield TaskInfo.model_validate(task)

    async def wait_for_task(self, id: str, *, timeout: Duration | None = None) -> TaskInfo:
        """Returns a task when it has ended or its agent has a `question`. Raises TimeoutError, and the task continues."""
        for wait_ms in polls(timeout):
            with self._waiting():
                found = await self._transport.poll(f"/api/tasks/{segment(id)}", wait_ms)
            task = TaskInfo.model_validate(found)
            if task.has_ended or task.question is not None:
                return TaskInfo.model_validate(await Loader(self._transport).resource(found))
            self._check_deadlock(task)
        raise TimeoutError(f"task {id} is still {task.status}")

    async def task_output(self, id: str) -> AsyncIterator[Any]:
        """Yields the output of a task's attempts, from its beginning until the task ends. Adjacent texts may be joined.

        A text is an `OutputText`, whose `step` tells parallel streams apart.
        Only the latest try of a step counts. If pieces of an earlier one were already yielded, a `Retraction` names them.
        """
        cursor, wait_ms, output = None, 0, _Output()
        while True:
            page = await self._transport.poll(f"/api/tasks/{segment(id)}/events", wait_ms, cursor=cursor)
            output.unread += (event["data"] for event in page["events"] if event["type"] == "chunk")
            for piece in () if page["more"] else output.read():
                yield piece if isinstance(piece, str) else await Loader(self._transport).value(piece)
            if not page["more"] and TaskInfo.model_validate(page["task"]).has_ended:
                return
            # The end of a step is not among its events, so the polls are short.
            cursor, wait_ms = page["cursor"], 0 if page["more"] else 1000

    async def answer(self, task: str | TaskInfo | Approval, answer: Any, *, step: str | None = None) -> None:
        """Answers the question that an item of `approvals` or a task has shown.

        With only a task's id, it raises `Conflict` if the answer could be meant for an earlier question.
        """
        digest = None
        if isinstance(task, Approval):
            if task.kind != "question" or task.task_id is None:
                raise ValueError(f"{task.step} is an approval; use approve() or reject()")
            step, digest, task = task.step, task.question_digest, task.task_id
        elif isinstance(task, TaskInfo):
            if task.question_step is None:
                raise ValueError(f"task {task.id} had no question when it was read; use wait_for_task()")
            step, digest, task = task.question_step, task.question_digest, task.id
        body = {"text" if isinstance(answer, str) else "data": answer} | present(step=step, question_digest=digest)
        # Without a step, a repetition could answer the next question.
        await self._transport.send("POST", f"/api/tasks/{segment(task)}/input", body, idempotent=step is not None)

    async def task_steps(self, id: str) -> AsyncIterator[Step]:
        """Yields the operations in a task's journal, in the order in which they began."""
        async for step in self._transport.pages(f"/api/tasks/{segment(id)}/steps"):
            yield Step.model_validate(step)

    async def send_task_message(
        self, id: str, data: Any, *, topic: str | None = None, message_id: str | None = None
    ) -> None:
        """Like `send_message`, for a posted task."""
        await self._transport.send("POST", f"/api/tasks/{segment(id)}/messages", _message(data, topic, message_id))

    async def retry_task(self, id: str, *, accept: bool = False, force: bool = False) -> TaskInfo:
        """Continues a failed task at its failed operation. After a mismatch, `accept` keeps the recorded outcomes.

        With `force`, it continues although it has cleaned up.
        """
        body = present(accept=accept or None, force=force or None) or None
        return TaskInfo.model_validate(await self.request("POST", f"/api/tasks/{segment(id)}/retry", body))

    async def cancel_task(self, id: str, *, force: bool = False) -> TaskInfo:
        """Cancels a task. A function that uses operations cleans up first, unless `force` is set."""
        return TaskInfo.model_validate(
            await self._transport.json("DELETE", f"/api/tasks/{segment(id)}", force=force or None)
        )

    async def delete_task(self, id: str) -> None:
        """Deletes a finished task, if it exists, and frees its id. Raises `Conflict` if it has not ended."""
        with contextlib.suppress(NotFound):
            await self._delete_finished("/api/tasks", id=id)

    async def delete_tasks(self, *, before: datetime, status: TaskStatus | None = None, agent: str | None = None) -> int:
        """Deletes the tasks that ended before a time, and returns their number."""
        return await self._delete_finished("/api/tasks", end_at=_instant(before), status=status, agent_id=agent)

    # Workflows

    async def define_workflow(self, name: str, steps: Sequence[Mapping[str, Any]]) -> None:
        """Stores a workflow of declarative steps (docs/reference/workflows.md)."""
        await self._transport.json("PUT", f"/api/workflows/{segment(name)}", {"steps": steps})

    async def start(
        self,
        target: Target[In, Any] | str,
        input: In,
        *,
        id: str | None = None,
        labels: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
        concurrency_key: str | None = None,
        conversation: str | None = None,
    ) -> Execution:
        """Starts a workflow or an agent. A string names a stored workflow.

        Starting the same `id` again returns the existing execution. After `timeout`, the execution fails.
        Tasks and executions with the same `concurrency_key` run one at a time, in order. A `conversation` groups them
        as its turns, and is their key by default.
        """
        target = Target("workflow", target) if isinstance(target, str) else target
        body = {"id": id or random_id(), "input": await convert(target._encode_input, input)} | present(
            labels=labels, timeout_ms=milliseconds(timeout), **_turn(conversation, concurrency_key)
        )
        # With its definition in the request, an execution can start before its worker has.
        stored = target._stored_workflow() if isinstance(target, Definition) else None
        if stored is not None:
            path, body = "/api/executions", body | stored | {"name": target.name}
        elif target._kind == "workflow":
            path = f"/api/workflows/{segment(target.name)}/execute"
        else:
            path, body = "/api/executions", body | {"steps": [{"id": "run"} | target._step()]}
        body |= self._for_task()
        response = await self._transport.send("POST", path, body, {"wait_ms": 0}, strict=target._is_strict)
        return Execution.model_validate(await self._transport.load(response))

    async def execute(
        self,
        target: Target[In, Out] | str,
        input: In,
        *,
        id: str | None = None,
        labels: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
        concurrency_key: str | None = None,
        conversation: str | None = None,
    ) -> Out:
        """Like `start`, and then waits for the output. Raises `ExecutionFailed`."""
        execution = await self.start(
            target, input, id=id, labels=labels, timeout=timeout, concurrency_key=concurrency_key, conversation=conversation
        )
        output: Out = await (self.result(execution.id) if isinstance(target, str) else self.result(execution.id, target))
        return output

    @overload
    async def result(self, id: str, of: Target[Any, Out], *, timeout: Duration | None = None) -> Out: ...
    @overload
    async def result(self, id: str, *, timeout: Duration | None = None) -> Any: ...
    async def result(self, id: str, of: Target[Any, Any] | None = None, *, timeout: Duration | None = None) -> Any:
        """Waits for the output of an execution, and converts it to the return type `of` a workflow or agent.

        Raises `ExecutionFailed`, or TimeoutError while the execution continues. It keeps waiting for a paused one.
        """
        reasons = ""
        for wait_ms in polls(timeout):
            with self._waiting():
                found = await self._transport.poll(f"/api/executions/{segment(id)}", wait_ms)
            execution = Execution.model_validate(found)
            if execution.status == "completed":
                output = await Loader(self._transport, required=True).value(execution.output)
                return await convert(_codecs.unescape if of is None else of._output, output)
            if execution.has_ended:
                raise ExecutionFailed(Execution.model_validate(await Loader(self._transport).resource(found)))
            previous, reasons = reasons, "; ".join(wait.why for wait in execution.waiting)
            self._check_deadlock(execution)
            if bug := execution.failure if execution.status == "paused" else None:
                reasons = f"{bug.message}; deploy other code, or resume it"
            if reasons != previous and (bug or any(wait.needs_agent for wait in execution.waiting)):
                logger.warning("execution %s waits: %s", id, reasons)
        raise TimeoutError(f"execution {id} is still {execution.status}: {reasons}")

    async def execution(self, id: str) -> Execution:
        """Returns an execution, with the reasons for which it is `waiting`."""
        return Execution.model_validate(await self._transport.json("GET", f"/api/executions/{segment(id)}"))

    async def executions(
        self,
        *,
        workflow: str | None = None,
        status: ExecutionStatus | None = None,
        label: str | None = None,
        parent: str | None = None,
        agent: str | None = None,
        concurrency_key: str | None = None,
        conversation: str | None = None,
    ) -> AsyncIterator[Execution]:
        """Yields executions, newest first. `label` is `KEY` or `KEY=VALUE`. With `parent`, these are its calls."""
        query = {"workflow": workflow, "status": status, "label": label, "parent_id": parent}
        query |= {"agent_id": agent, "conversation_id": conversation}
        async for execution in self._transport.pages("/api/executions", concurrency_key=concurrency_key, **query):
            yield Execution.model_validate(execution)

    async def steps(self, id: str) -> AsyncIterator[Step]:
        """Yields the operations of an execution of a function. For a step of a declarative workflow, use `task_steps`."""
        try:
            async for step in self.task_steps(f"{id}:run"):
                yield step
        except NotFound:
            # The step of a call has another name, and one that has not begun has no task.
            for part in (await self._transport.send("GET", f"/api/executions/{segment(id)}")).json()["steps"]:
                if part.get("task_id") and "elements" not in part:
                    async for step in self.task_steps(part["task_id"]):
                        yield step

    async def send_message(self, id: str, data: Any, *, topic: str | None = None, message_id: str | None = None) -> None:
        """Sends a message that an execution keeps until its `receive`. Those with the same `message_id` count as one."""
        await self._transport.send("POST", f"/api/executions/{segment(id)}/messages", _message(data, topic, message_id))

    async def _control(self, id: str, verb: str, body: Any = None, *, idempotent: bool = True) -> Execution:
        response = await self._transport.send("POST", f"/api/executions/{segment(id)}/{verb}", body, idempotent=idempotent)
        return Execution.model_validate(await self._transport.load(response))

    async def cancel(self, id: str, *, force: bool = False) -> Execution:
        """Cancels an execution and its running calls. Their functions clean up first, unless `force` is set."""
        return await self._control(id, "cancel", {"force": True} if force else None)

    async def pause(self, id: str) -> Execution:
        """Lets an execution start no further steps or calls."""
        return await self._control(id, "pause")

    async def resume(self, id: str, *, accept: bool = False) -> Execution:
        """Continues a paused execution. With `accept`, it keeps the recorded outcomes that no longer match its code."""
        # A repetition could accept a later mismatch, which nobody has seen.
        return await self._control(id, "resume", {"accept": True} if accept else None, idempotent=not accept)

    async def resume_all(self, workflow: Target[Any, Any] | str, *, accept: bool = False) -> int:
        """Resumes all executions of a workflow that have paused on a bug, and returns their number."""
        path = f"/api/workflows/{segment(workflow if isinstance(workflow, str) else workflow.name)}/resume"
        count, cursor = 0, None
        while True:
            page = await self.request("POST", path, present(accept=accept, cursor=cursor), idempotent=not accept)
            count, cursor = count + int(page["resumed"]), page["cursor"]
            if cursor is None:
                return count

    async def retry(self, id: str, *, force: bool = False) -> Execution:
        """Continues a failed execution at its failed operation or step.

        Raises `Conflict` if it has cleaned up, unless `force` is set. That needs the workflow's definer or `manage task`.
        """
        return await self._control(id, "retry", {"force": True} if force else None, idempotent=False)

    async def fork(self, id: str, step: str, *, new_id: str | None = None) -> Execution:
        """Starts a new execution with the outcomes before an operation, such as `pay#1`, or a declarative step."""
        path, body = f"/api/executions/{segment(id)}/fork", {"id": new_id or random_id(), "from": step} | self._for_task()
        return Execution.model_validate(await self._transport.json("POST", path, body))

    async def delete_execution(self, id: str) -> None:
        """Deletes a finished execution, if it exists, and frees its id. Raises `Conflict` if it has not ended."""
        with contextlib.suppress(NotFound):
            await self._transport.json("DELETE", f"/api/executions/{segment(id)}")

    async def delete_executions(
        self,
        *,
        before: datetime,
        workflow: str | None = None,
        status: ExecutionStatus | None = None,
        label: str | None = None,
    ) -> int:
        """Deletes the executions that ended before a time, and returns their number."""
        filters = {"workflow": workflow, "status": status, "label": label}
        return await self._delete_finished("/api/executions", end_at=_instant(before), **filters)

    async def logs(self, execution: str | None = None, *, agent: str | None = None) -> AsyncIterator[LogLine]:
        """Yields the log lines of agents, newest first. Those of an execution include those of its calls."""
        async for line in self._transport.pages("/api/logs", execution_id=execution, agent_id=agent):
            yield LogLine.model_validate(line)

    # Approvals

    async def approvals(self, execution: str | None = None, *, workflow: str | None = None) -> AsyncIterator[Approval]:
        """Yields the pending approvals and questions, of all executions or of one."""
        async for item in self._transport.stored_items("/api/approvals", workflow=workflow):
            questions = item.pop("approvals")
            if execution in (None, item["execution_id"], item.get("parent_id")):
                for question in questions:
                    yield Approval.model_validate(item | await Loader(self._transport).resource(question))

    async def approve(self, approval: Approval, data: Any = None) -> None:
        """Approves as the client's agent. The workflow receives `data`. Raises `Conflict` if the question has changed."""
        await self._decide(approval, True, data)

    async def reject(self, approval: Approval, data: Any = None) -> None:
        """Rejects as the client's agent. The workflow receives `data`."""
        await self._decide(approval, False, data)

    async def _decide(self, approval: Approval, approved: bool, data: Any) -> None:
        if approval.kind != "approval" or approval.execution_id is None:
            raise ValueError(f"{approval.step} is a question; use answer()")
        path = f"/api/executions/{segment(approval.execution_id)}/steps/{segment(approval.step)}/answer"
        body = {"approved": approved, "data": data} | present(question_digest=approval.question_digest)
        await self._transport.send("POST", path, body)
