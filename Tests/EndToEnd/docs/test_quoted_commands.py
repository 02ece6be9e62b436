"""Commands that pages and messages quote without running them still name a real command and its flags."""

import functools
import re

from support.cluster import ROOT
from support.commands import hypha

FOLDERS = ["docs", "Sources", "Clients", "Packaging", "Examples"]
SUFFIXES = {".md", ".swift", ".py", ".js", ".mjs", ".yml"}
# A command in backticks, one that begins a line of a shell script, or one that Swift builds with the program's path.
QUOTED = re.compile(r"(?:(?:`|^ *(?:sudo )?)hypha|\\\(programName\)) ([a-z][^`\n]*)", re.M)
# The label of a key derivation.
NOT_COMMANDS = {"keys 1"}
# Arguments in quotes, substitutions, and whatever follows the command.
NOT_FLAGS = re.compile(r"""'[^']*'|"[^"]*"|[$\\]\([^)]*\)|(?: -- |[|;&#)]).*""")


@functools.cache
def help_of(*words: str) -> str:
    return hypha(*words, "--help").stdout


def mistake(line: str) -> str | None:
    first, *rest = NOT_FLAGS.sub(" ", line).split()
    name = [first]
    if " VERB [flags]" in help_of(first):
        if not rest or rest[0] == "VERB":
            return None
        if not rest[0].startswith("-"):
            name.append(rest[0])
        elif f"hypha {first} [flags]" in help_of(first):
            name.append("list")
        else:
            return "the verb is missing"
    if not help_of(*name):
        return "no such command"
    known = re.findall(r"^  (--[\w-]+)", help_of(*name), re.M) + ["--help"]
    unknown = [flag for word in rest for flag in re.findall(r"^--[a-z][\w-]*", word) if flag not in known]
    return f"no flag {unknown[0]}" if unknown else None


def test_the_check_finds_old_forms():
    assert [mistake(line) for line in ("emit --topic a", "tasks T", "tasks --post x", "execution --status paused", "tasks --status open")] == [
        "no such command", "no such command", "no flag --post", "the verb is missing", None]


def test_the_check_finds_commands_that_begin_with_the_path_of_the_program():
    assert [mistake(line) for line in QUOTED.findall(r"  \(programName) watch\(node(0))")] == ["no such command"]


def test_every_quoted_command_exists():
    files = [ROOT / "README.md", *(file for folder in FOLDERS for file in (ROOT / folder).rglob("*") if file.suffix in SUFFIXES)]
    quoted = [(file, line) for file in files for line in QUOTED.findall(file.read_text()) if line not in NOT_COMMANDS]
    assert len(quoted) > 300
    mistakes = [f"{file.relative_to(ROOT)}: hypha {line}: {found}" for file, line in quoted if (found := mistake(line))]
    assert not mistakes, "\n".join(mistakes)


def test_the_reference_lists_the_verbs_of_every_noun():
    nouns = re.findall(r"^  ([\w-]+) .*\n {4,}([a-z -]+)$", help_of(), re.M)
    page = (ROOT / "docs/reference/configuration.md").read_text()
    rows = {noun: re.findall(r"[\w-]+", verbs) for noun, verbs in re.findall(r"^\| `([\w-]+)` \| (`.*`) \| \[", page, re.M)}
    assert {noun: sorted(verbs.split()) for noun, verbs in nouns} == {noun: sorted(verbs) for noun, verbs in rows.items()}
