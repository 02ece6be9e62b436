"""Runs scripts that use the JavaScript client, as the single file that nodes serve."""

import json
import shutil
import subprocess

import pytest

from support.cluster import ROOT, clean_environment

PACKAGE = ROOT / "Clients/javascript"
PRELUDE = """
import assert from "node:assert/strict";
import { createHash, randomBytes } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import * as hypha from "./hypha.mjs";
const { Client, NonRetryableError } = hypha;
const [{ nodes, pids, tokens, given }, errors, stop] = [%s, [], new AbortController()];
const connect = (agent, urls = nodes, options) =>
  new Client(urls, { agent, token: tokens[agent], onError: (error) => errors.push(error), ...options });
const [ada, bob] = [connect("ada"), connect("bob")];
const register = (name, node = nodes[0]) => connect(name, node).request("PUT", `/api/agents/${name}`, {});
const until = async (condition) => { while (!(await condition())) await sleep(20); };
const all = async (iterator) => { const items = []; for await (const item of iterator) items.push(item); return items; };
const next = async (iterator) => (await iterator.next()).value;
"""


@pytest.fixture
def javascript_project(tmp_path):
    """A directory with the client and its declarations."""
    if not shutil.which("node"):
        pytest.skip("Node.js is missing: apt-get install nodejs")
    (tmp_path / "hypha.mjs").write_text(execute(tmp_path, "sh", str(PACKAGE / "bundle.sh")))
    shutil.copy(PACKAGE / "hypha.d.mts", tmp_path)
    return tmp_path


def execute(directory, *command: str) -> str:
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=180, env=clean_environment())
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def javascript(javascript_project):
    """Runs a script after PRELUDE. It must exit by itself, so a leaked timer or connection fails the test.

    `tokens` has those of the agents, and further arguments are fields of the script's `given`.
    """
    def run(nodes, script: str, tokens: dict[str, str] | None = None, **given) -> str:
        urls = [node.url for node in nodes] or ["http://127.0.0.1:5000"]
        values = {"nodes": urls, "pids": [node.pid for node in nodes], "tokens": tokens or {}, "given": given}
        (javascript_project / "test.mjs").write_text(PRELUDE % json.dumps(values) + script)
        return execute(javascript_project, "node", "test.mjs")
    return run
