"""Builds the package in docs/examples/swift against a tagged git URL, as a user of the libraries would, and runs it."""

import shutil
import subprocess

import pytest

from cluster import LOOPBACK, ROOT, clean_environment, free_ports, poll

EXAMPLE = ROOT / "docs" / "examples" / "swift"
URL = "https://example.com/hypha.git"

# docs/guides/swift-libraries.md quotes these commands and this output. The test replaces the ports by free ones.
BUILD = """
swift build -c release
"""
START = """
.build/release/replicated-map ada 127.0.0.1:7001
.build/release/replicated-map bob 127.0.0.1:7002 127.0.0.1:7001
.build/release/replicated-map cyd 127.0.0.1:7003 127.0.0.1:7001
"""
WRITE = """
color green
"""
WRITTEN = """
["color=green"]
"""
FAILURE = """
ada: suspect
ada: dead
"""


def run(*command, cwd, env=None):
    done = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, timeout=1200)
    assert done.returncode == 0, f"{command} exited with {done.returncode}:\n{done.stdout}\n{done.stderr}"
    return done.stdout + done.stderr


@pytest.fixture(scope="module")
def example(tmp_path_factory):
    """A copy of the example package, built in release mode against a tagged repository with this checkout's files."""
    if not shutil.which("swift"):
        pytest.skip("swift is missing")
    root = tmp_path_factory.mktemp("swift-package")
    repository, package = root / "hypha", root / "example"
    for folder in ("Sources", "Simulations", "Tests"):
        shutil.copytree(ROOT / folder, repository / folder, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "Package.swift", repository)
    git = ("git", "-c", "user.name=test", "-c", "user.email=test@example.com")
    for command in (("init", "-q"), ("add", "."), ("commit", "-qm", "Release"), ("tag", "0.1.0")):
        run(*git, *command, cwd=repository)

    shutil.copytree(EXAMPLE, package, ignore=shutil.ignore_patterns(".build", ".swiftpm", "Package.resolved"))
    # .ci/run sets SWIFTPM_BUILD_DIR for the main package.
    env = {name: value for name, value in clean_environment().items() if name != "SWIFTPM_BUILD_DIR"}
    run("swift", "package", "config", "set-mirror", "--original", URL, "--mirror", repository.as_uri(),
        cwd=package, env=env)
    output = run(*BUILD.split(), "--disable-dependency-cache", cwd=package, env=env)
    assert "warning:" not in output, output
    return package


class Replica:
    """A `replicated-map` process. Its output goes to a file."""

    def __init__(self, command, cwd, folder):
        self.log = folder / f"{command[1]}.log"
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, cwd=cwd, stdin=subprocess.PIPE, stdout=log, stderr=log, text=True)

    def type(self, text):
        self.process.stdin.write(text.strip() + "\n")
        self.process.stdin.flush()

    def wait_for(self, text):
        for line in text.strip().splitlines():
            poll(lambda: line in self.log.read_text().splitlines(), 60, f"{line!r} in {self.log}")


@pytest.fixture
def replicas(example, tmp_path):
    commands, first = START, free_ports(3)
    for i in range(3):
        commands = commands.replace(f"127.0.0.1:{7001 + i}", f"{LOOPBACK}:{first + i}")
    started = [Replica(line.split(), example, tmp_path) for line in commands.strip().splitlines()]
    yield started
    for replica in started:
        replica.process.kill()
        replica.process.wait()


def test_each_example_program_has_fewer_than_80_lines():
    for program in (EXAMPLE / "Sources").iterdir():
        lines = [line for file in program.rglob("*.swift") for line in file.read_text().splitlines()]
        assert len(lines) < 80 and max(map(len, lines)) <= 120, program.name


def test_the_replicated_map_converges_and_detects_a_crash(replicas):
    ada, bob, cyd = replicas
    ada.wait_for("bob: alive\ncyd: alive")
    cyd.wait_for("ada: alive\nbob: alive")
    ada.type(WRITE)
    for replica in replicas:
        replica.wait_for(WRITTEN)

    ada.process.kill()
    bob.wait_for(FAILURE)
    cyd.wait_for(FAILURE)
    cyd.type("color blue")
    bob.wait_for('["color=blue"]')

    cyd.process.stdin.close()
    assert cyd.process.wait(60) == 0
    bob.wait_for("cyd: left")
