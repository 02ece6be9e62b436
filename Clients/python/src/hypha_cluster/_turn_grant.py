"""What a client knows about a turn that its agent was given."""

from dataclasses import dataclass

from ._values import Duration
from .models import Speaker


@dataclass
class Grant:
    speaker: Speaker
    #: When its slot has certainly run out, on the monotonic clock.
    ends_at: float
    #: The arguments with which it was requested.
    timeout: Duration | None
    priority: int | None
    #: The messages that count against `max_messages`, including those on their way.
    messages: int = 0

    def may_be_taken_again(self, now: float) -> bool:
        """Whether the turn, if it is over, has ended before the agent could use it up. A strict one is never retaken."""
        limit = self.speaker.max_messages
        return not self.speaker.strict and now < self.ends_at and (limit is None or self.messages < limit)
