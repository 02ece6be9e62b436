"""What a client knows about a turn that its agent was given."""

from dataclasses import dataclass

from ._values import Duration
from .models import Speaker


@dataclass
class Grant:
    speaker: Speaker
    #: The arguments with which it was requested.
    timeout: Duration | None
    priority: int | None
