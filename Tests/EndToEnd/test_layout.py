"""The suite follows the layout that README.md describes."""

import ast
import re
from pathlib import Path

from support import selection
from support.cluster import SUITE

WITHOUT_TESTS = {"benchmarks", "programs", "requirements", "support"}
FOLDERS = [path for path in SUITE.iterdir() if path.is_dir() and not path.name.startswith((".", "_"))]
SOURCES = sorted([*SUITE.glob("*.py"), *(path for folder in FOLDERS for path in folder.rglob("*.py"))])


def imported_names(path: Path) -> set[str]:
    """Every component of every name that a file imports, including the imports inside functions."""
    names = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for name in [getattr(node, "module", None) or "", *(alias.name for alias in node.names)]:
                names.update(name.split("."))
    return names


def test_no_file_imports_a_test_file():
    tests = {path.stem for path in SOURCES if path.name.startswith("test_")}
    found = [f"{path.relative_to(SUITE)} imports {name}" for path in SOURCES for name in sorted(imported_names(path) & tests)]
    assert not found, "move the shared code to support/:\n" + "\n".join(found)


def test_tests_are_in_the_folders_of_their_subjects():
    assert {path.name for path in SUITE.glob("*.py")} == {"conftest.py", "test_layout.py"}
    misplaced = [str(path.relative_to(SUITE)) for path in SOURCES
                 if path.name.startswith("test_") and path.relative_to(SUITE).parts[0] in WITHOUT_TESTS]
    assert not misplaced


def test_the_readme_lists_every_folder():
    listed = re.findall(r"^\| `(\w+)` \|", (SUITE / "README.md").read_text(), re.MULTILINE)
    assert sorted(listed) == sorted(folder.name for folder in FOLDERS if any(folder.glob("[!_]*")))


def test_soak_only_names_tests_that_exist():
    for entry in selection.soak_only():
        file, _, test = entry.partition("::")
        text = (SUITE / file).read_text()
        assert not test or f"def {test.partition('[')[0]}(" in text, f"remove {entry} from soak_only.txt"
