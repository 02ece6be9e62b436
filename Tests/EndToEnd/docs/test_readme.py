"""Runs the README's code blocks unchanged, with the steps that its text asks of the reader.

The steps are the directives of test_docs.py. A block that has no steps here runs as it is, in the reader's second terminal.
"""

import re

from support.cluster import ROOT
from support.sandbox import run_page


class Readme:
    """A copy of the README, to which steps are added. A block is identified by its first line."""

    def __init__(self):
        self.text = (ROOT / "README.md").read_text()

    def block(self, first_line: str) -> re.Match:
        blocks = [block for block in re.finditer(r"^```\w*\n(.*?)\n.*?^```\n", self.text, re.M | re.S) if block[1] == first_line]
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

    # Other tests run these two blocks.
    readme.before("swift test", "in .ci/run")
    readme.before("from hypha_cluster import agent", "in Tests/EndToEnd/programs/desks/readme_agent.py")

    start = "swift run hypha cluster"
    readme.before(start, "background cluster")
    readme.after(start, """run until curl localhost:5002/health | grep -q '"peers_linked":2'; do sleep 0.2; done""")

    # Press `p`, write on both sides, and see that each side has its own three changes.
    write = "hypha emit --type reward --scope ui --pattern passkeys --value 0.25 --agent bob"
    readme.before(write, "type cluster p", "run until hypha members | grep -q dead; do sleep 0.2; done")
    readme.after(write, r"run show | grep -c -E 'passkeys +0\.[23]|away|^bob' | grep -x 3",
                 r"run show --node localhost:5002 | grep -c -E 'passkeys +0\.[456]|sql|^cy' | grep -x 3")

    # Press `p` again, and repeat the command until it has the README's output.
    readme.before("show; show --node localhost:5002", "type cluster p", "retry")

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
