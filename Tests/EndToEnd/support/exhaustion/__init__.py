"""The table of limits/test_shared_limits.py: for each limit that can fill up, how to fill it and how to get back.

To cover a new row of docs/reference/limits.md, add a case under its section. If no caller can exhaust it, add it to exempt.py.
"""

from support.exhaustion import blobs, connections, events, exempt, management, soorma, work
from support.exhaustion.table import CASES, EXEMPT, Caller, Steps

__all__ = ["CASES", "EXEMPT", "Caller", "Steps", "blobs", "connections", "events", "exempt", "management", "soorma", "work"]
