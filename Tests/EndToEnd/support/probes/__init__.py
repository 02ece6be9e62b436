"""The probes of docs/reference/limits.md. test_limit_probes.py runs them as tests, and bench_limits.py measures them.

A probe drives a fresh node to the limit of one row and one step beyond it, while subscribers of every protocol are
attached. To cover a new row, add a probe under its section. If no client can reach the row, call `unreachable` instead.
"""

from support.probes import agents, blobs, connections, events, models, peers, soorma, work
from support.probes.table import PROBES, UNREACHABLE, documented_rows
from support.probes.target import running

__all__ = ["PROBES", "UNREACHABLE", "agents", "blobs", "connections", "documented_rows", "events", "models", "peers", "running", "soorma", "work"]
