"""Runs one page of the documentation in a sandbox: `python -m programs.pages PAGE [TAB]`. test_docs.py describes the format."""

import contextlib
import fcntl
import json
import os
import pty
import re
import shlex
import socket
import string
import subprocess
import sys
import tempfile
import termios
import textwrap
import threading
from dataclasses import dataclass, field
from pathlib import Path

import requests
from websockets.sync.client import connect

from support import environments
from support.cluster import ROOT, clean_environment, hypha_binary, poll

SANDBOX = ["unshare", "--net", "--mount", "--uts", "--pid", "--fork", "--mount-proc", "--kill-child",
           *([] if os.geteuid() == 0 else ["--map-root-user"])]
ACTIONS = {"cluster", "type", "stop", "run"}
MODIFIERS = {"background", "output", "fails", "retry", "on", "in", "needs", "installed"}
ELEMENT = re.compile(r"^ *<!-- test: (\S+) ?([^\n]*?) -->$|^( *)```(\w*)([^\n]*)\n(.*?)^\3```$", re.MULTILINE | re.DOTALL)
TAB = re.compile(r'^=== "(.+)"\n(?:\n|    .*\n)*', re.MULTILINE)

# A reader takes seconds between two commands, and replication takes milliseconds. These wrappers give a script the same
# pace: see `serve_settle_requests`.
SETTLE_SOCKET = 9
PRELUDE = f"""
settle() {{ {{ read -r _ </dev/tcp/127.0.0.1/{SETTLE_SOCKET}; }} 2>/dev/null || true; }}
curl() {{ settle; command curl --fail-with-body --no-progress-meter "$@"; }}
hypha() {{ settle; command hypha "$@"; }}
swift() {{ test "$1" = run || return 1; shift; if test "$1" = -c; then shift 2; fi; "$@"; }}
sudo() {{ "$@"; }}
"""


def sandbox_problem() -> str | None:
    result = subprocess.run([*SANDBOX, "ip", "link", "set", "lo", "up"], capture_output=True, text=True)
    return f"cannot create namespaces: {result.stderr.strip()}" if result.returncode else None


@dataclass
class Step:
    """A fenced block, or a directive that acts by itself."""

    line: int
    kind: str
    text: str
    title: str = ""
    options: dict[str, str] = field(default_factory=dict)
    expected: "Step | None" = None


def tabs(markdown: str) -> list[str]:
    return list(dict.fromkeys(TAB.findall(markdown)))


def select(markdown: str, tab: str) -> str:
    """The page as a reader of one tab sees it. Other tabs become empty lines, so that line numbers stay."""
    assert tab in (tabs(markdown) or [""]), f"name one of the tabs {tabs(markdown)}"
    return TAB.sub(lambda match: match[0] if match[1] == tab else "\n" * match[0].count("\n"), markdown)


def parse(markdown: str) -> list[Step]:
    steps, options = [], {}
    for match in ELEMENT.finditer(markdown):
        line = markdown.count("\n", 0, match.start()) + 1
        directive, argument, _, language, attributes, body = match.groups()
        if directive in MODIFIERS:
            options[directive] = argument
            continue
        if directive:
            assert directive in ACTIONS, f"line {line}: unknown directive {directive}"
            step = Step(line, directive, argument, options=options)
        else:
            title = re.search(r'title="(.*?)"', attributes)
            step = Step(line, language, textwrap.dedent(body), title[1] if title else "", options)
        options = {}
        is_output = step.kind in ("text", "json") and not step.title and not step.options
        if is_output and steps and steps[-1].kind == "sh" and not steps[-1].title and not steps[-1].expected:
            assert not {"in", "needs"} & steps[-1].options.keys(), f"line {line}: no test runs this block's command"
            steps[-1].expected = step
        else:
            steps.append(step)
    return steps


def wildcard(text: str) -> str:
    return ".*?".join(r"\s+".join(map(re.escape, re.split(r"\s+", part))) for part in text.split("…"))


def json_matches(expected, actual) -> bool:
    if expected == "…":
        return True
    if isinstance(expected, dict):
        return isinstance(actual, dict) and all(k in actual and json_matches(v, actual[k]) for k, v in expected.items())
    if isinstance(expected, list):
        if not isinstance(actual, list):
            return False
        if expected[-1:] == ["…"]:
            expected, actual = expected[:-1], actual[:len(expected) - 1]
        return len(expected) == len(actual) and all(map(json_matches, expected, actual))
    if isinstance(expected, str):
        return isinstance(actual, str) and bool(re.fullmatch(wildcard(expected), actual, re.DOTALL))
    return expected == actual and isinstance(expected, bool) == isinstance(actual, bool)


def json_values(text: str) -> list:
    """The concatenated JSON values of a text, without curl's own error message."""
    text, values = re.sub(r"curl: \(22\).*", "", text).strip(), []
    while text:
        value, end = json.JSONDecoder().raw_decode(text)
        values.append(value)
        text = text[end:].lstrip()
    return values


def check_output(expected: Step, output: str) -> bool:
    if expected.kind == "json":
        values = json_values(expected.text)
        try:
            matches = json_matches(values, json_values(output))
        except ValueError:
            matches = False
    else:
        position, matches = 0, True
        for line in filter(None, map(str.strip, expected.text.splitlines())):
            found = re.compile(wildcard(line)).search(output, position)
            position, matches = found.end() if found else position, matches and bool(found)
    assert matches, f"the output does not match line {expected.line}:\n{output[-3_000:]}"
    return True


def shell(command: str):
    subprocess.run(["bash", "-ec", command], check=True)


class Machine:
    """A host with a home directory, private copies of /etc and /var, and the state of its reader's shell."""

    def __init__(self, directory: Path, address: str | None = None):
        self.directory, self.prefix = directory, []
        home = directory / "home"
        home.mkdir(parents=True)
        (home / "docs").symlink_to(ROOT / "docs")
        binaries = f"{Path(hypha_binary()).parent}:{Path(sys.executable).parent}"
        self.environment = {name: value for name, value in clean_environment().items() if "proxy" not in name.lower()}
        # `python` is the one beside the binary if a wheel has installed that, and otherwise the one of the tests.
        path = f"{binaries}:{Path(hypha_binary()).parent}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.environment |= {"HOME": str(home), "PWD": str(home), "PATH": path,
                             "XDG_CONFIG_HOME": str(home / ".config"), "XDG_STATE_HOME": "", "PYTHONUNBUFFERED": "1"}
        if address:
            self.join_network(address)
        for path in ("etc", "var"):
            layer = directory / path
            subprocess.run([*self.prefix, "bash", "-ec", f"""mkdir {layer}; mount -t tmpfs layer {layer}; cd {layer}
                mkdir upper work; mount -t overlay -o lowerdir=/{path},upperdir=upper,workdir=work overlay /{path}"""],
                           check=True)

    def join_network(self, address: str):
        number = address.rpartition(".")[2]
        anchor = subprocess.Popen(["unshare", "--net", "--mount", "--uts", "sh", "-c", "echo; exec sleep 1h"],
                                  stdout=subprocess.PIPE)
        anchor.stdout.readline()
        self.prefix = ["nsenter", "--target", str(anchor.pid), "--net", "--mount", "--uts"]
        shell(f"""ip link add port{number} type veth peer name eth0 netns {anchor.pid}
            ip link set port{number} master lan up
            {' '.join(self.prefix)} sh -ec 'umount /etc /var; hostname host-{number}; ip link set lo up
                ip addr add {address}/24 dev eth0; ip link set eth0 up; ip route add default via 10.0.0.1'""")

    def start(self, script: str, output, **options) -> subprocess.Popen:
        return subprocess.Popen([*self.prefix, "bash", "-e", "-o", "pipefail", "-c", f'cd "$DIR"\n{PRELUDE}{script}'],
                                env=self.environment | {"DIR": self.environment["PWD"]}, stdout=output, stderr=output,
                                **options)

    def run(self, script: str) -> tuple[int, str]:
        """Runs a script to its end, and keeps its variables and working directory for the next one."""
        state = self.directory / "environment"
        with tempfile.NamedTemporaryFile("a+", errors="replace") as output:
            process = self.start(f"set -a; trap 'env -0 >{state}' EXIT\n{script}", output, stdin=subprocess.DEVNULL)
            status = process.wait(120)
            self.environment = dict(entry.split("=", 1) for entry in state.read_text().split("\0") if entry)
            return status, Path(output.name).read_text(errors="replace")


class Terminal:
    """A command that keeps running, with a pseudo-terminal as its input."""

    def __init__(self, machine: Machine, script: str):
        self.keyboard, device = pty.openpty()
        self.log = tempfile.NamedTemporaryFile("a")
        self.process = machine.start(script, self.log, stdin=device, start_new_session=True,
                                     preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0))

    def output(self) -> str:
        return Path(self.log.name).read_text(errors="replace")

    def expect(self, expected: Step):
        poll(lambda: check_output(expected, self.output()), 60, "the expected output", every=0.05)

    def type(self, text: str):
        """Types once the command waits for keys, which it shows by turning the echo off. Earlier input is discarded."""
        poll(lambda: not termios.tcgetattr(self.keyboard)[3] & termios.ECHO, 60, "the command reads keys", every=0.05)
        self.press(text)

    def press(self, text: str):
        os.write(self.keyboard, text.encode())


def serve_settle_requests(listener: socket.socket):
    """Closes each connection once the local nodes, if all are linked, have received each other's writes."""
    session = requests.Session()
    session.trust_env = False
    nodes = [f"http://127.0.0.1:{port}" for port in (5000, 5001, 5002)]
    while True:
        with listener.accept()[0], contextlib.suppress(requests.RequestException, KeyError):
            if all(session.get(f"{node}/health", timeout=2).json()["peers_linked"] == 2 for node in nodes):
                clocks = [session.get(f"{node}/api/signals", timeout=2).headers["Hypha-Clock"] for node in nodes]
                for node in nodes:
                    session.get(f"{node}/api/signals", headers={"Hypha-Clock": ",".join(clocks)}, timeout=3)


class Reader:
    """Follows a page, step by step."""

    def __init__(self, directory: Path):
        shell("ip link set lo up; ip link add lan type bridge; ip addr add 10.0.0.1/24 dev lan; ip link set lan up")
        listener = socket.create_server(("127.0.0.1", SETTLE_SOCKET))
        threading.Thread(target=serve_settle_requests, args=[listener], daemon=True).start()
        self.directory, self.machines = directory, {None: Machine(directory / "local")}
        self.terminals: dict[str, Terminal] = {}
        self.websockets, self.cleanup = {}, contextlib.ExitStack()

    def machine(self, step: Step) -> Machine:
        address = step.options.get("on")
        if address not in self.machines:
            self.machines[address] = Machine(self.directory / address, address)
        return self.machines[address]

    def follow(self, step: Step, later: list[Step]):
        if "needs" in step.options:
            assert step.options["needs"] in ("docker", "kubernetes", "systemd"), "only docker, kubernetes and systemd"
        elif path := step.options.get("in"):
            assert " ".join(step.text.split()) in " ".join((ROOT / path).read_text().split()), f"this is not in {path}"
        elif name := step.options.get("installed"):
            pinned = (environments.WANTED / f"{name}.txt").read_text()
            assert step.text.startswith("pip install "), "expected pip install"
            packages = [re.escape(package) for package in shlex.split(step.text)[2:]]
            assert all(re.search(f"^{package}(?!\\w)", pinned, re.MULTILINE) for package in packages), f"not all in {name}.txt"
            environment = self.machine(step).environment
            environment["PATH"] = f"{Path(environments.make(name)).parent}:{environment['PATH']}"
            # A reader installs the package beside the SDK.
            environment["PYTHONPATH"] = str(ROOT / "Clients/python/src")
        elif name := step.options.get("output"):
            self.terminals[name].expect(step)
        elif step.title.startswith("ws://"):
            self.exchange(step)
        elif step.title:
            assert any(Path(step.title).stem in other.text for other in later), f"no later block names {step.title}"
            status, output = self.machine(step).run(
                f"mkdir -p \"$(dirname {step.title})\"; cat >{step.title} <<'END OF FILE'\n{step.text}END OF FILE")
            assert status == 0, output
        elif step.kind in ("sh", "run"):
            self.run(step)
        elif step.kind == "cluster":
            self.terminals["cluster"] = Terminal(self.machine(step), f"hypha cluster {step.text}")
            self.terminals["cluster"].expect(Step(step.line, "text", "ready:"))
        elif step.kind == "type":
            name, _, text = step.text.partition(" ")
            text = string.Template(text).substitute(self.machine(step).environment)
            self.terminals[name].type(text.replace("\\n", "\n"))
        elif step.kind == "stop":
            terminal = self.terminals.pop(step.text)
            terminal.press("\x03")
            terminal.process.wait(60)
        else:
            assert step.kind == "mermaid", "no test runs this block"
        for name, terminal in self.terminals.items():
            status = terminal.process.poll()
            assert status in (None, 0), f"the terminal {name} exited with {status}:\n{terminal.output()[-3_000:]}"

    def run(self, step: Step):
        if name := step.options.get("background"):
            self.terminals[name] = Terminal(self.machine(step), step.text)
            if step.expected:
                self.terminals[name].expect(step.expected)
            return

        def attempt() -> bool:
            status, output = self.machine(step).run(step.text)
            print(textwrap.shorten(output, 1_500) if len(output) > 1_500 else output.rstrip())
            if "fails" in step.options:
                assert status != 0, "the command should have failed"
            else:
                assert status == 0, f"the command exited with {status}"
            return not step.expected or check_output(step.expected, output)

        poll(attempt, 30, "the block passes", every=0.3) if "retry" in step.options else attempt()

    def exchange(self, step: Step):
        variables = self.machine(step).environment
        if step.title not in self.websockets:
            url = string.Template(step.title).safe_substitute(variables)
            self.websockets[step.title] = self.cleanup.enter_context(connect(url, proxy=None))
        websocket = self.websockets[step.title]
        messages = re.findall(r"^([<>]) (.*?)(?=^[<>] |\Z)", step.text, re.MULTILINE | re.DOTALL)
        assert messages, "each message starts with > or <"
        for direction, message in messages:
            message = string.Template(message).safe_substitute(variables)
            if direction == ">":
                websocket.send(message)
                continue
            for _ in range(1_000):
                print("<", received := websocket.recv(20))
                if json_matches(json.loads(message), json.loads(received)):
                    break
            else:
                raise AssertionError(f"no message matches {message}")


def main(page: Path, tab: str = "", directory: str | None = None):
    steps = parse(select(page.read_text(), tab))
    if directory is None:
        # The sandbox cannot download anything.
        for step in steps:
            if "installed" in step.options:
                environments.make(step.options["installed"])
        with tempfile.TemporaryDirectory() as directory:
            sys.exit(subprocess.run([*SANDBOX, sys.executable, "-u", "-m", "programs.pages", page, tab, directory]).returncode)
    reader = Reader(Path(directory))
    for index, step in enumerate(steps):
        print(f"--- line {step.line}: {step.kind} {step.text.strip()[:100]!r}")
        try:
            reader.follow(step, steps[index + 1:])
        except (AssertionError, TimeoutError, subprocess.TimeoutExpired) as error:
            for name, terminal in reader.terminals.items():
                print(f"--- terminal {name}\n{terminal.output()[-600:]}")
            print(f"{page}:{step.line}: {error or 'timed out'}")
            os._exit(1)
    # This process is the sandbox's init, so all others end with it.
    os._exit(0)


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
