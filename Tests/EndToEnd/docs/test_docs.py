"""Runs every command and sample of the documentation, and builds the site in strict mode.

Each page runs from top to bottom in a sandbox with its own network, processes, /etc, /var and home directory, so it can
use the ports and paths that a reader would. Shell variables and the working directory carry over between blocks.
`python -m programs.pages PAGE`, in Tests/EndToEnd, runs one page and prints each block's output.

| fenced block | meaning |
|---|---|
| `sh` | Runs in `bash -e -o pipefail`. An HTTP error fails `curl`. |
| `text` after `sh` | The output (both streams) contains these lines, in this order. `…` matches anything. |
| `json` after `sh` | The output is these JSON values. Objects may omit fields. `"…"` matches any value, or any further elements at the end of an array, and `…` matches anything inside a string. |
| any, `title="agent.py"` | Written to this file, which a later block must name. |
| `text title="ws://…"` | A WebSocket, which stays open for later blocks with this URL. `> JSON` is sent, and `< JSON` must arrive. |
| `mermaid` | A picture. |

Any other block is an error. A page with tabs (`=== "Python"`) runs once for each name, in a new sandbox, with the blocks of
those tabs and the blocks outside tabs. `python -m programs.pages PAGE TAB` runs one of them.

A directive is a line `<!-- test: WORDS -->`. These apply to the next block:

| directive | meaning |
|---|---|
| `background NAME` | Keeps running in a terminal of its own. An output block after it is waited for. |
| `output NAME` | This is an output block for that terminal, which is waited for. |
| `fails` | The command must fail. Its output block shows how. |
| `retry` | Repeated for up to 30 s until it passes. |
| `on 10.0.0.5` | Runs on another machine of the same network. Files with a title can be put there, too. |
| `in PATH` | The block's text is part of that file of the repository, which another test or a CI script runs. |
| `installed NAME` | A `pip install` of packages in `requirements/NAME.txt`. That environment is activated instead. |
| `needs docker` | Not run here, but see operations/test_under_*.py. Only `docker`, `kubernetes` and `systemd` are allowed. |

These act by themselves, in place of something that the text tells the reader to do:

| directive | meaning |
|---|---|
| `cluster [FLAGS]` | Starts `hypha cluster` in the terminal `cluster`, and waits until it is ready. |
| `type NAME TEXT` | Types into a terminal, once its command reads keys. `\\n` is Enter, and variables are expanded. |
| `stop NAME` | Presses Ctrl-C in a terminal, and waits for the command's end. |
| `run COMMAND` | Runs a command that the page does not show. It can follow `on`, `retry` and `background`. |
"""  # noqa: E501 (a row of a table cannot be wrapped)

import re
import subprocess
import sys
from pathlib import Path

import pytest

from programs import pages
from support.cluster import ROOT
from support.sandbox import run_page

PAGES = sorted(str(path.relative_to(ROOT)) for path in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
               if ".build" not in path.parts)
MAPS = ["Sources/Node/README.md", "Simulations/README.md"]
UNCHECKED = {"docs/guides/market.md"}
# test_readme.py runs the README, which has no directives.
RUNNABLE = [page for page in PAGES if page not in {"README.md", *UNCHECKED} and "```" in (ROOT / page).read_text()]


@pytest.mark.parametrize("page, tab", [pytest.param(page, tab, id=f"{page}:{tab}" if tab else page)
                                       for page in RUNNABLE for tab in pages.tabs((ROOT / page).read_text()) or [""]])
def test_a_page_works_as_written(page, tab):
    result = run_page(ROOT / page, tab)
    assert result.returncode == 0, result.stdout[-6_000:]


def test_the_soorma_guide_works_with_the_older_sdk(tmp_path):
    (tmp_path / "page.md").write_text((ROOT / "docs/compatibility/soorma.md").read_text().replace("installed soorma-0.9.1", "installed soorma-0.7.7"))
    result = run_page(tmp_path / "page.md")
    assert result.returncode == 0, result.stdout[-6_000:]


@pytest.mark.parametrize("page, error", [
    ("```sh\nfalse | true\n```", "exited with 1"),
    ("<!-- test: cluster -->\n```sh\ncurl -s localhost:5000/api/nothing\n```", "exited with 22"),
    ("<!-- test: fails -->\n```sh\ntrue\n```", "should have failed"),
    ("```sh\necho a; echo b\n```\n```text\nb\na\n```", "does not match"),
    ("```sh\necho '[1, 2]'\n```\n```json\n[1]\n```", "does not match"),
    ("```sh\necho '{\"a\": 1}'\n```\n```json\n{\"a\": true}\n```", "does not match"),
    ("```json\n{}\n```", "no test runs"),
    ("```python title=\"a.py\"\nprint(1)\n```", "no later block names"),
    ("<!-- test: in Package.swift -->\n```swift\nlet nothing = 1\n```", "is not in"),
    ("<!-- test: needs luck -->\n```sh\nfalse\n```", "only docker"),
    ("<!-- test: background a -->\n```sh\nfalse\n```\n```sh\nsleep 1\n```", "exited with 1"),
])
def test_a_wrong_page_fails(page, error, tmp_path):
    (tmp_path / "page.md").write_text(page + "\n")
    result = run_page(tmp_path / "page.md")
    assert result.returncode != 0 and error in result.stdout, result.stdout


def test_a_tab_runs_with_the_blocks_outside_tabs(tmp_path):
    def tab(name: str, command: str) -> str:
        return f'=== "{name}"\n\n    ```sh\n    {command}\n    ```\n\n'

    page = tmp_path / "page.md"
    page.write_text(tab("good", "A=1") + tab("bad", "A=2") + "Check it:\n\n```sh\ntest $A = 1\n```\n")
    assert pages.tabs(page.read_text()) == ["good", "bad"]
    assert run_page(page, "good").returncode == 0
    assert "page.md:15: the command exited with 1" in run_page(page, "bad").stdout
    assert "name one of the tabs" in run_page(page).stdout


def test_the_site_builds_in_strict_mode(tmp_path):
    """mkdocs.yml turns broken links, missing anchors and pages outside the navigation into errors."""
    result = subprocess.run([sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", tmp_path], cwd=ROOT,
                            capture_output=True, text=True, timeout=300)
    assert result.returncode == 0, result.stderr
    assert "anti-entropy" in (tmp_path / "search/search_index.json").read_text()


def test_the_home_page_is_short_and_names_pages_by_their_titles():
    """The navigation has all pages, which the strict build checks. The home page only leads to the first ones."""
    home = (ROOT / "docs/README.md").read_text()
    assert len(re.findall(r"\]\(", home)) <= 25
    rows = "\n".join(line for line in home.splitlines() if line.startswith("|"))
    links = re.findall(r"\[(.+?)\]\((.+?)\)", rows)
    assert len(links) > 5
    for text, page in links:
        assert (ROOT / "docs" / page).read_text().startswith(f"# {text}\n"), page


def anchors(path: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)", path.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_links_from_outside_the_site_resolve():
    """Links in the top-level pages and the maps of the code, and every path under docs that a page or a source file mentions."""
    outside = [page for page in PAGES if "/" not in page] + MAPS
    links = [(page, (ROOT / page).parent, link) for page in outside
             for link in re.findall(r'(?:\]\(|src(?:set)?=")(?!\w+:)([^)" ]+)', (ROOT / page).read_text())]
    sources = [path for folder in ["Sources", "Clients", "Simulations", "Tests", "Packaging", ".ci"]
               for path in (ROOT / folder).rglob("*") if path.is_file() and path.suffix != ".pyc" and path.name != "soak_only.txt"]
    for path in [*sources, ROOT / "Package.swift", *(ROOT / page for page in PAGES)]:
        found = re.findall(r"(?<![\w-])(?<!\w/)docs/[\w/-]+\.\w+(?:#[\w-]+)?", path.read_text(errors="replace"))
        links += [(path.relative_to(ROOT), ROOT, link) for link in found]
    broken = []
    for source, base, link in links:
        name, _, anchor = link.partition("#")
        target = base / name if name else ROOT / source
        if not target.exists() or anchor and anchor not in anchors(target):
            broken.append(f"{source}: {link}")
    assert len(links) > 50 and not broken, "\n".join(broken)


def test_every_security_claim_names_tests_that_exist():
    model = (ROOT / "SECURITY.md").read_text().partition("## Threat model")[2]
    claims = re.findall(r"^\| (?!protection \||what one agent writes \|).*", model, re.MULTILINE)
    assert claims
    for claim in claims:
        tests = re.findall(r'\]\((Tests/\S+) "(test_\w+)"\)', claim)
        assert 0 < len(tests) == claim.count("](Tests/"), f"name a test in each link of: {claim}"
        for path, name in tests:
            assert f"\ndef {name}(" in (ROOT / path).read_text(), f"{path} has no {name}"


def test_every_guarantee_names_checks_that_exist():
    """Each section of the guarantees names test files, checkers or scenarios after "Checked by"."""
    known = {path.name for pattern in ("test_*.py", "*Tests.swift") for path in (ROOT / "Tests").rglob(pattern)}
    known |= {path.stem for path in (ROOT / "Simulations/Checkers").rglob("*.swift")}
    known |= {name for path in (ROOT / "Simulations/Scenarios").rglob("*.swift") for name in re.findall(r'static let name = "(.+)"', path.read_text())}
    _, _summary, *sections = (ROOT / "docs/reference/guarantees.md").read_text().split("\n## ")
    assert sections
    for claim in sections:
        names = set(re.findall(r"`(.+?)`", claim.partition("Checked by")[2]))
        assert names, f'add "Checked by" to: {claim[:60]}'
        assert not names - known, f"no such checks in: {claim[:60]}"
