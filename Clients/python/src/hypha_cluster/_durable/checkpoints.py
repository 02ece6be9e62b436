"""Code that continues at a checkpoint skips operations, so a count no longer identifies those before the checkpoint."""

from __future__ import annotations

import functools
from typing import Any

from .arguments import canonical, digest
from .scope import current_scope


def note_checkpoint(value: Any) -> None:
    """Marks the following operations with this checkpoint."""
    if (scope := current_scope.get(None)) is not None:
        scope.engine.checkpoint = functools.cache(lambda: None if value is None else digest(canonical(value)))


def continue_at_checkpoint() -> None:
    """The calling code has read the checkpoint of an earlier attempt, so it need not reach the operations before that."""
    if (scope := current_scope.get(None)) is None or scope.frame.may_skip:
        return
    engine = scope.engine
    if engine.settings.is_durable and scope.frame.step is None:
        return
    with engine.lock:
        scope.frame.may_skip = True
        for record in list(engine.history.unreplayed.values()):
            if record.name.startswith(scope.names.path) and record.metadata.get("checkpoint") != engine.checkpoint():
                engine.history.pass_by(record, scope.names.path)
                engine.sequencer.skip(record.position)
