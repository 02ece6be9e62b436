"""The process that `hypha run` starts for a Python file.

Sources/Node/Tools/Runner/PythonFile.swift describes the protocol.
"""

from __future__ import annotations

import faulthandler
import importlib.util
import json
import os
import re
import sys
import threading
import time
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

from . import compat
from ._agent import Agent
from ._agent_worker import Observer
from ._attempt import Attempt
from ._definition import Definition, Target
from ._process import configure_logging, serve
from ._task import current_task
from ._version import imported_files
from ._worker import Worker

#: Powerhouse's interface has the outputs of earlier steps, messages, discovery and shared state.
_POWERHOUSE_GRANTS = ["read task >", "read agent >", "write agent >", "read context >", "write context >"]


class _Runner(Observer):
    """The channel to `hypha run`. It takes over standard input and output, so that the agents cannot disturb it."""

    def __init__(self) -> None:
        # The runner stops a process that closes its output, which would hide the exit code after a slow shutdown.
        self.input, self._output = os.fdopen(os.dup(0)), os.fdopen(os.dup(1), "w", closefd=False)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(2, 1)
        self._lock = threading.Lock()

    def send(self, **message: Any) -> None:
        with self._lock:
            try:
                print(json.dumps(message), file=self._output, flush=True)
            except OSError:
                return  # The runner was killed, and the supervisor is about to stop this process.

    def began(self, agent: str, attempt: Attempt) -> None:
        self.send(began=attempt.id, agent=agent, token=attempt.token)

    def ended(self, agent: str, attempt: Attempt) -> None:
        self.send(ended=attempt.id, agent=agent)
        # Its subprocesses may still run. They end with this process.
        if attempt.cancelled.is_set() and attempt.has_started_processes:
            self.stuck(attempt)

    def stuck(self, attempt: Attempt) -> None:
        self.send(stuck=attempt.id)

    def retired(self, agent: str) -> None:
        self.send(retired=agent)


def _note_subprocess(event: str, _: object) -> None:
    if event in ("subprocess.Popen", "os.fork", "os.posix_spawn") and (task := current_task()) is not None:
        task._attempt.has_started_processes = True


def _keep_reporting(runner: _Runner) -> None:
    """Tells the runner that this process is alive, and which files it has imported since its start."""
    count = 0
    while True:
        runner.send()
        if count != (count := len(sys.modules)):
            runner.send(files=imported_files())
        time.sleep(1)


def _visible_values(module: ModuleType) -> list[Any]:
    """A file's definitions and globals, and the definitions in its collections, imported modules and helper functions."""
    pending: list[Any] = [module, *vars(module).values()]
    seen: dict[int, Any] = {}
    while pending:
        if id(value := pending.pop()) in seen:
            continue
        seen[id(value)] = value
        if type(value) is ModuleType:
            pending += [it for it in Definition._instances if f"{it._module}.".startswith(f"{value.__name__}.")]
            pending += [it for it in list(vars(value).values()) if issubclass(type(it), Definition)]
        elif type(value) is FunctionType:
            codes = [value.__code__]
            while codes:
                code = codes.pop()
                codes += [it for it in code.co_consts if type(it) is type(code)]
                pending += [value.__globals__.get(name) for name in code.co_names]
        elif type(value) in (dict, list, tuple, set):
            pending += [
                it for it in list(value.values() if type(value) is dict else value) if issubclass(type(it), Definition)
            ]
    return list(seen.values())


def _grants(definition: Definition[Any, Any], module: ModuleType) -> list[str]:
    """A durable function may call the targets that its file defines, imports or names. A workflow may store itself."""
    if not definition.is_durable:
        return []
    grants = {"define task {me}", "manage task {me}"} if definition._is_workflow else set()
    for target in _visible_values(module):
        # isinstance would trigger lazy objects. A name must not be taken for a pattern.
        if not issubclass(type(target), Target) or not all(re.fullmatch(r"[^ *>]+", it) for it in target.name.split(".")):
            continue
        if target._kind == "agent_id":
            grants.add(f"write agent {target.name}")
        elif target._kind == "workflow":
            grants |= {f"start task {target.name}", f"read task {target.name}"}
    return [*sorted(grants), "write agent {me}"]


def _load(path: Path) -> dict[Definition[Any, Any], list[str]]:
    """Imports a file, and returns the agents and workflows that it defines itself, each with the grants that it needs."""
    sys.path.insert(0, str(path.parent))
    compat._alias_powerhouse_modules(path.read_bytes())
    # Under its own name, the module is the same for the files that import it in turn.
    name = path.stem if path.stem not in sys.modules else f"hypha_file_{path.stem}"
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise ImportError(f"{path} is not a Python file; its name must end in .py")
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    definitions = sorted((it for it in Definition._instances if it._module == name), key=lambda it: it.name)
    if not definitions:
        return dict.fromkeys(compat._agents_of(module, path.name.partition(".")[0]), _POWERHOUSE_GRANTS)
    return {it: _grants(it, module) for it in definitions}


def main() -> None:
    path, settings, runner = Path(sys.argv[1]), json.loads(sys.argv[2]), _Runner()
    sys.argv = [str(path)]
    faulthandler.enable()
    try:
        definitions = _load(path)
    except BaseException:
        # A module whose import has failed is not listed as loaded.
        runner.send(files=[*imported_files(), *map(str, path.parent.glob("*.py"))])
        raise
    runner.send(files=imported_files())
    if not definitions:
        print("defines no agents or workflows", file=sys.stderr, flush=True)
        os._exit(0)
    for definition in definitions:
        definition.concurrency = settings["concurrency"] or definition.concurrency
        if isinstance(definition, Agent):
            definition.cluster_concurrency = settings.get("cluster_concurrency") or definition.cluster_concurrency
            definition.timeout_ms = settings["timeout_ms"] or definition.timeout_ms
    # The runner limits the time for draining.
    worker = Worker(*definitions, drain_timeout=float("inf"))
    runner.send(
        agents=[it.name for it in definitions],
        grants={it.name: grants for it, grants in definitions.items()},
        capabilities={it.name: list(it.capabilities) for it in definitions},
    )
    if not (line := runner.input.readline()):
        os._exit(0)
    admission = json.loads(line)
    worker._tokens, worker._observer = admission["tokens"], runner
    worker._definitions = tuple(it for it in definitions if it.name not in admission.get("retired", ()))

    def drain_at_end_of_input() -> None:
        runner.input.read()
        worker.stop()

    listener = threading.Thread(target=drain_at_end_of_input, daemon=True)
    listener.start()
    threading.Thread(target=_keep_reporting, args=(runner,), daemon=True).start()
    sys.addaudithook(_note_subprocess)
    configure_logging("%(message)s")
    try:
        serve(worker, drains_on_signal=False)
        # If all agents are retired, the runner would take an exit for a crash.
        if not worker._draining.is_set():
            listener.join()
    finally:
        # Threads of the application must not keep a replaced version alive.
        exit_timer = threading.Timer(2, os._exit, [0])
        exit_timer.daemon = True
        exit_timer.start()
