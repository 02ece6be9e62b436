"""Virtual environments for the unmodified clients that the tests run, one for each file in `requirements`.

They are kept in HYPHA_VENVS, else below .build. `python -m support.environments` makes them beforehand.
"""

import contextlib
import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.cluster import ROOT, SUITE

WANTED = SUITE / "requirements"


UV = [sys.executable, "-m", "uv", "--quiet", "--no-python-downloads"]


def interpreter(requirements: str, base: Path) -> str:
    """The Python for a requirements file. A first line `# python 3.12` requests that version, which is installed if necessary."""
    if not requirements.startswith("# python "):
        return sys.executable
    version = requirements.split()[2]
    own = base / f"python{version}"
    for command in (f"python{version}", own / "bin" / "python"):
        with contextlib.suppress(OSError, subprocess.CalledProcessError):
            # pyenv hides the versions that are not selected.
            return subprocess.run([command, "-c", "import sys; print(sys.executable)"], env=os.environ | {"PYENV_VERSION": version},
                                  capture_output=True, text=True, check=True).stdout.strip()
    subprocess.run(["micromamba", "create", "--quiet", "--yes", "--prefix", own, "--channel", "conda-forge", f"python={version}"], check=True, timeout=900)
    return str(own / "bin" / "python")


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
            subprocess.run([*UV, "venv", "--python", interpreter(wanted.read_text(), base), str(home)], check=True, timeout=600)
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
