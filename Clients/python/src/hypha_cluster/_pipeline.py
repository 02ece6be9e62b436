"""The outputs and the state that the agents of one Powerhouse run pass on to each other.

Powerhouse gives all agents of a run the same dictionary. Here they may run on different machines, so each step returns its
changes to the state in its result's metadata, and a later step applies the changes of the steps before it. The changes
are stored atomically with the result: a failed attempt leaves none, and they are deleted with the execution.
"""

from __future__ import annotations

import copy
import graphlib
import time
from typing import Any

from ._task import Task
from ._values import segment, to_plain
from .errors import HyphaError, NonRetryableError, NotFound

_STATE_FIELD = "powerhouse_state"
#: The pauses, in seconds, while this client's node has not replicated the start of the step.
_REPLICATION_PAUSES = (0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2)


class Pipeline:
    """An execution as one of its steps sees it."""

    @classmethod
    def of(cls, task: Task, input: Any) -> Pipeline | None:
        """Returns None unless the task is a step with the default input, as in a run of several `agents`."""
        if task.execution_id is None or not isinstance(input, dict) or input.keys() != {"initial", "previous_steps"}:
            return None
        execution_id, _, step = task.id.partition(":")
        # The name of an element of a `for_each`, or of an undo, has a dot.
        if "." in step:
            return None
        execution = _read_execution(task, execution_id)
        # The worker of a step with its own input sees no results.
        return cls(task, execution, step) if "step_results" in execution and execution["input"] == input["initial"] else None

    def __init__(self, task: Task, execution: dict[str, Any], step_id: str) -> None:
        self._task = task
        self._state: dict[str, Any] = {}
        self.input = execution["input"]
        self.outputs: list[dict[str, Any]] = []
        for step in _ancestors(execution, step_id):
            agent = step["agent_id"] or step["id"]
            if step["status"] == "failed":
                self.outputs.append({"agent": agent, "output": None, "status": "error", "error": step["error"]})
            elif step["status"] == "completed":
                self.outputs.append({"agent": agent, "output": execution["step_results"][step["id"]], "status": "success"})
                self._apply_changes(step.get("result_metadata", {}).get(_STATE_FIELD, {}))

    def _apply_changes(self, changes: dict[str, Any]) -> None:
        self._state |= changes.get("set", {})
        for key in changes.get("removed", []):
            self._state.pop(key, None)

    def copy_state(self) -> dict[str, Any]:
        return copy.deepcopy(self._state)

    def save_state(self, state: Any) -> None:
        """Adds the differences between `state` and the state that the step has received to the task's result."""
        try:
            plain = to_plain(dict(state))
        except (TypeError, ValueError) as error:
            raise NonRetryableError(f'context["state"] must be a JSON object: {error}') from None
        changed = {key: value for key, value in plain.items() if key not in self._state or self._state[key] != value}
        removed = [key for key in self._state if key not in plain]
        if changed or removed:
            self._task.result_metadata[_STATE_FIELD] = {"set": changed, "removed": removed}


def _read_execution(task: Task, execution_id: str) -> dict[str, Any]:
    """Waits until the node has seen the task begin, and therefore has the results of all earlier steps."""
    for pause in _REPLICATION_PAUSES:
        try:
            execution: dict[str, Any] = task.client.request("GET", f"/api/executions/{segment(execution_id)}")
        except NotFound:
            execution = {"steps": []}
        if any(step.get("task_id") == task.id for step in execution["steps"]):
            return execution
        time.sleep(pause)
    raise HyphaError(f"the node has not replicated the steps before {task.id}")


def _ancestors(execution: dict[str, Any], step_id: str) -> list[dict[str, Any]]:
    """The steps on which a step depends, directly or not. Each comes after its own dependencies."""
    steps = {step["id"]: step for step in execution["steps"]}
    found: dict[str, list[str]] = {}
    pending = list(steps[step_id]["depends_on"])
    for name in pending:
        if name not in found:
            found[name] = steps[name]["depends_on"]
            pending += found[name]
    return [steps[name] for name in graphlib.TopologicalSorter(found).static_order()]
