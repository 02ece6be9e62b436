"""docs/compatibility/examples.md and the tests of this folder name each other."""

import re
from pathlib import Path

from support.cluster import ROOT


def test_each_section_of_the_page_names_exactly_the_tests_of_its_file():
    sections = (ROOT / "docs/compatibility/examples.md").read_text().split("\n## ")[1:]
    sections = [section for section in sections if "`test_" in section]
    named = {re.search(r"`(test_\w+\.py)`", section)[1]: set(re.findall(r"`(test_\w+)`", section)) for section in sections}
    files = [path for path in Path(__file__).parent.glob("test_*.py") if path.name != Path(__file__).name]
    assert named == {path.name: set(re.findall(r"^def (test_\w+)", path.read_text(), re.MULTILINE)) for path in files}
