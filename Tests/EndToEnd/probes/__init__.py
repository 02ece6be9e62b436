"""The probes of docs/reference/limits.md. test_limit_probes.py runs them as tests, and bench_limits.py measures them.

A probe drives a fresh node to the limit of one row and one step beyond it, while subscribers of every protocol are
attached. To cover a new row, add a probe under its section. If no client can reach the row, call `unreachable` instead.
"""

from probes import agents, connections, events, models, peers, soorma, work  # noqa: F401
from probes.table import PROBES, UNREACHABLE, documented_rows  # noqa: F401
from probes.target import running  # noqa: F401
