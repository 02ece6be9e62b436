"""Runs `hypha` commands and checks their exit status."""

import subprocess

from support.cluster import clean_environment, hypha_binary


def hypha(*arguments: str, seconds: float = 30, **variables: str) -> subprocess.CompletedProcess:
    return subprocess.run([hypha_binary(), *arguments], capture_output=True, text=True, timeout=seconds,
                          stdin=subprocess.DEVNULL, env=clean_environment(**variables))


def succeeded(done: subprocess.CompletedProcess) -> str:
    assert done.returncode == 0, f"{done.args} exited with {done.returncode}: {done.stdout}{done.stderr}"
    return done.stdout
