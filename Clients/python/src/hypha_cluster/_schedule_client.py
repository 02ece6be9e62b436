"""The methods of the async client for schedules."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from datetime import datetime
from typing import Any, Literal, TypeVar

from ._base_client import BaseClient
from ._definition import Target
from ._values import Duration, adapter, convert, milliseconds, present, segment
from .errors import NotFound
from .models import Schedule

In = TypeVar("In")


def _path(name: str) -> str:
    return f"/api/schedules/{segment(name)}"


class ScheduleClient(BaseClient):
    async def set_schedule(
        self,
        name: str,
        workflow: Target[In, Any] | str,
        input: In | None = None,
        *,
        cron: str | None = None,
        timezone: str | None = None,
        every: Duration | None = None,
        overlap: Literal["skip", "allow"] | None = None,
        missed: Literal["last", "none", "all"] | None = None,
    ) -> Schedule:
        """Creates or changes a schedule for a stored workflow. Give `cron`, such as `30 8 * * mon-fri`, or `every`.

        By default, a time is skipped while an earlier run continues, and only the last missed time runs after an outage.
        """
        target = Target[In, Any]("workflow", workflow) if isinstance(workflow, str) else workflow
        if not target._is_workflow:
            raise TypeError(f"only a workflow can be scheduled; call {target.name} from one")
        body = {"workflow": target.name, "input": await convert(target._encode_input, input)}
        body |= present(cron=cron, timezone=timezone, every_ms=milliseconds(every), overlap=overlap, missed=missed)
        return Schedule.model_validate(await self._transport.json("PUT", _path(name), body))

    async def schedule(self, name: str) -> Schedule:
        """Returns a schedule."""
        return Schedule.model_validate(await self._transport.json("GET", _path(name)))

    async def schedules(self) -> AsyncIterator[Schedule]:
        """Yields all schedules."""
        async for schedule in self._transport.pages("/api/schedules"):
            yield Schedule.model_validate(schedule)

    async def schedule_times(self, name: str, *, count: int = 10) -> list[datetime]:
        """Returns the next run times of a schedule."""
        found = await self._transport.json("GET", f"{_path(name)}/times", count=count)
        return [adapter(datetime).validate_python(it) for it in found["times"]]

    async def pause_schedule(self, name: str) -> Schedule:
        """Skips the times of a schedule until `resume_schedule`."""
        return Schedule.model_validate(await self._transport.json("POST", f"{_path(name)}/pause"))

    async def resume_schedule(self, name: str) -> Schedule:
        """Continues a paused schedule at its next time."""
        return Schedule.model_validate(await self._transport.json("POST", f"{_path(name)}/resume"))

    async def delete_schedule(self, name: str) -> None:
        """Deletes a schedule, if it exists. Its running executions continue."""
        with contextlib.suppress(NotFound):
            await self._transport.json("DELETE", _path(name))
