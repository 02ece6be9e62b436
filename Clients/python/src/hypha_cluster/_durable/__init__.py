"""Runs a function against the journal of its task, so that it continues after a failure. This package does no I/O.

- `run` is the worker's handle for one run of a function, and `interface` has the types that the two exchange.
- `steps`, `waits`, `concurrency` and `control` have the public operations.
- `operation` is what they return, `scope` names them, and `pending` has the rules that all of them follow once started.
- `engine` holds the state of a run: its `history`, the `writer` that appends to it, the `sequencer` that delivers outcomes
  in their recorded order, and the `activity` that tells whether the function is waiting.
- `owners` finds code that runs outside operations, and `checkpoints` deals with code that skips some.
- `loops` watches the function's use of asyncio, whose `timers` are replayed, and whose tasks pass on a `cancellation`.
  `pools` watches its thread pools, and `siblings` links concurrent failures for a retry.
- `arguments`, `results` and `failures` convert between the application's objects and entries.
- `objects` identifies those objects, `holdings` finds the ones that a step must not change, and `watch` compares their
  `forms` before and after it.
- `functions` identifies the function of a step, and `libraries` records the details of well-known exceptions.

A function may use any number of threads and event loops. One lock for each run guards all shared state. Operations are
written once, as coroutines that wait only through `signals`; in a thread without an event loop, that blocks instead.
"""
