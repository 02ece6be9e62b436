"""Virtual environments for the unmodified clients that the tests run, one for each file in `requirements`, and programs from conda-forge.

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
BASE = Path(os.environ.get("HYPHA_VENVS") or ROOT / ".build" / "venvs")
UV = [sys.executable, "-m", "uv", "--quiet", "--no-python-downloads"]


def interpreter(requirements: str) -> str:
    """The Python for a requirements file. A first line `# python 3.12` requests that version, which is installed if necessary."""
    if not requirements.startswith("# python "):
        return sys.executable
    version = requirements.split()[2]
    with contextlib.suppress(OSError, subprocess.CalledProcessError):
        # pyenv hides the versions that are not selected.
        return subprocess.run([f"python{version}", "-c", "import sys; print(sys.executable)"], env=os.environ | {"PYENV_VERSION": version},
                              capture_output=True, text=True, check=True).stdout.strip()
    return str(conda(f"python{version}", f"python={version}") / "python")


def cached(name: str, recipe: str, create) -> Path:
    """The folder of an environment. `create(folder)` is called if it is missing, or was made from another recipe."""
    home = BASE / name
    made_of = home / "made-of.txt"
    home.parent.mkdir(parents=True, exist_ok=True)
    # Several workers of pytest may need it at once.
    with open(BASE / f"{name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not made_of.exists() or made_of.read_text() != recipe:
            shutil.rmtree(home, ignore_errors=True)
            create(home)
            made_of.write_text(recipe)
    return home


def conda(name: str, *packages: str) -> Path:
    """The folder `bin` of an environment with these packages from conda-forge."""
    command = ["micromamba", "create", "--quiet", "--yes", "--channel", "conda-forge", *packages, "--prefix"]
    return cached(name, " ".join(packages), lambda home: subprocess.run([*command, home], check=True, timeout=900)) / "bin"


def make(name: str) -> str:
    """Creates an environment if it is missing or outdated, and returns the path of its interpreter."""
    wanted = WANTED / f"{name}.txt"

    def create(home: Path):
        subprocess.run([*UV, "venv", "--python", interpreter(wanted.read_text()), home], check=True, timeout=600)
        subprocess.run([*UV, "pip", "install", "--compile-bytecode", "--python", home / "bin/python", "-r", wanted], check=True, timeout=900)

    return str(cached(name, wanted.read_text(), create) / "bin/python")


def require(name: str) -> str:
    try:
        return make(name)
    except (OSError, subprocess.SubprocessError) as error:
        if os.environ.get("HYPHA_REQUIRE_VENVS"):
            raise
        pytest.skip(f"what {name}.txt names cannot be installed: {error}")


def require_conda(name: str, *packages: str) -> Path:
    if not shutil.which("micromamba"):
        pytest.skip(f"{name} is installed with micromamba, which is not on the PATH")
    return conda(name, *packages)


if __name__ == "__main__":
    for path in sorted(WANTED.glob("*.txt")):
        print(make(path.stem))
