"""Runs a function against the journal of its task, so that it continues after a failure. This package does no I/O.

- `run` is the worker's handle for one run of a function, and `interface` has the types that the two exchange.
- `steps`, `waits`, `concurrency` and `control` have the public operations, which `operation` makes awaitable.
- `scope` names operations, `history` finds them in the journal, and `writer` appends to it.
- `arguments`, `results` and `failures` convert between the application's objects and entries.

A function may use any number of threads and event loops. One lock for each run guards all shared state, and `signal` has
the only way to wait.
"""
