"""Virtual environments for the unmodified clients that the tests run, one for each file in `requirements`.

They are kept in HYPHA_VENVS, else below .build. `python environments.py` makes them beforehand.
"""

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from cluster import ROOT

WANTED = Path(__file__).parent / "requirements"


UV = [sys.executable, "-m", "uv", "--quiet", "--no-python-downloads"]


def wanted_python(text: str) -> str:
    """The Python version for a requirements file. A first line `# python 3.12` requests at least that version."""
    return f">={text.split()[2]}" if text.startswith("# python ") else sys.executable


def make(name: str) -> str:
    """Creates an environment if it is missing or outdated, and returns the path of its interpreter."""
    base = Path(os.environ.get("HYPHA_VENVS") or ROOT / ".build" / "venvs")
    base.mkdir(parents=True, exist_ok=True)
    wanted = WANTED / f"{name}.txt"
    home = base / name
    python, made_of = home / "bin" / "python", home / "made-of.txt"
    # Several workers of pytest may need it at once.
    home.parent.mkdir(exist_ok=True)
    with open(base / f"{name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not made_of.exists() or made_of.read_text() != wanted.read_text():
            shutil.rmtree(home, ignore_errors=True)
            subprocess.run([*UV, "venv", "--python", wanted_python(wanted.read_text()), str(home)], check=True, timeout=600)
            subprocess.run([*UV, "pip", "install", "--compile-bytecode", "--python", python, "-r", str(wanted)], check=True, timeout=900)
            shutil.copyfile(wanted, made_of)
    return str(python)


def require(name: str) -> str:
    try:
        return make(name)
    except (OSError, subprocess.SubprocessError) as error:
        if os.environ.get("HYPHA_REQUIRE_VENVS"):
            raise
        pytest.skip(f"what {name}.txt names cannot be installed: {error}")


if __name__ == "__main__":
    for path in sorted(WANTED.glob("*.txt")):
        print(make(path.stem))
