"""Runs the README's code blocks unchanged, with the steps that its text asks of the reader.

The steps are the directives of test_docs.py. A block that has no steps here runs as it is, in the reader's second terminal.
"""

import re
import shutil
import subprocess

from support.cluster import ROOT, clean_environment
from support.sandbox import run_page

INSTALL = "python3 -m venv .venv && . .venv/bin/activate && pip install ./Clients/python"


class Readme:
    """A copy of the README, to which steps are added. A block is identified by its first line."""

    def __init__(self):
        self.text = (ROOT / "README.md").read_text()

    def block(self, first_line: str) -> re.Match:
        blocks = [block for block in re.finditer(r"^```\w*(?: title=\S+)?\n(.*?)\n.*?^```\n", self.text, re.M | re.S) if block[1] == first_line]
        assert len(blocks) == 1, f"{len(blocks)} blocks of README.md begin with `{first_line}`; update the steps in this test"
        return blocks[0]

    def before(self, first_line: str, *steps: str):
        self.insert(self.block(first_line).start(), steps)

    def after(self, first_line: str, *steps: str):
        self.insert(self.block(first_line).end(), steps)

    def insert(self, position: int, steps: tuple[str, ...]):
        self.text = self.text[:position] + "".join(f"<!-- test: {step} -->\n" for step in steps) + self.text[position:]


def test_the_readme_works_as_written(tmp_path):
    readme = Readme()

    # Other tests run these blocks.
    readme.before(INSTALL, "in Tests/EndToEnd/docs/test_readme.py")
    readme.before("swift test", "in .ci/run")
    readme.before("from hypha_cluster import agent", "in Tests/EndToEnd/programs/desks/readme_agent.py")

    start = "swift run hypha cluster"
    readme.before(start, "background cluster")
    readme.after(start, """run until curl localhost:5002/health | grep -q '"peers_linked":2'; do sleep 0.2; done""")

    # The agents start in the background, and the reader asks until they have learned. test_readme_swarm.py injects faults.
    agents = "export PATH=$PWD/.build/debug:$PATH"
    readme.after(agents, "run until hypha signal rank dates --json | head -n 1 | grep -q day-first; do sleep 0.5; done",
                 "run until hypha chat read lab | grep -c -E ' (ada|bob|cy) ' | grep -q ..; do sleep 0.5; done")
    readme.after("hypha chat read lab --last 5", "run kill $(pgrep -f 'swarm[.]py')")

    # Two machines on a LAN. The second one asks for the key of the first, and becomes healthy.
    join = "hypha serve --lan --data ~/hypha --join 10.0.0.5"
    readme.before("hypha serve --lan --data ~/hypha", "on 10.0.0.5", "background first")
    readme.before("hypha init --data ~/hypha", "on 10.0.0.5", "retry")
    readme.before(join, "on 10.0.0.6", "background second")
    readme.after(join, "run KEY=$(hypha key show --data ~/../../10.0.0.5/home/hypha)", r"type second $KEY\n",
                 "on 10.0.0.6", "run until hypha health; do sleep 0.2; done")

    (tmp_path / "README.md").write_text(readme.text)
    result = run_page(tmp_path / "README.md")
    assert result.returncode == 0, result.stdout[-6_000:]


def test_the_sdk_installs_as_written(tmp_path):
    """The sandbox of the other test has no network."""
    shutil.copytree(ROOT / "Clients/python", tmp_path / "Clients/python")
    script = f"{INSTALL} && python -c 'from hypha_cluster import AsyncClient'"
    result = subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=clean_environment(PYTHONPATH=""), capture_output=True, text=True, timeout=600)
    assert result.returncode == 0, result.stderr
