"""Agents on the unmodified Soorma SDK get their tokens through its identity client, and work with them."""

import subprocess

from support import environments
from support.access import Guarded, bearer, fetch
from support.cluster import PROGRAMS, clean_environment

PROGRAM = str(PROGRAMS / "soorma_identity.py")


def test_agents_get_tokens_and_work_with_them(tmp_path):
    python = environments.require("soorma-0.9.1")
    cluster = Guarded(tmp_path).start()
    key = cluster[0].session.headers["Authorization"].split()[1]

    def variables(index: int) -> dict[str, str]:
        urls = {f"SOORMA_{name}_URL": cluster.url(index)
                for name in ("IDENTITY", "EVENT_SERVICE", "REGISTRY", "MEMORY_SERVICE", "TRACKER_SERVICE", "REGISTRY_SERVICE")}
        return clean_environment(NO_PROXY="*", IDENTITY_SUPERUSER_API_KEY=key, **urls)

    def run(index: int, *arguments: str) -> str:
        done = subprocess.run([python, PROGRAM, *arguments], env=variables(index), capture_output=True, text=True, timeout=90)
        assert done.returncode == 0, done.stderr[-3_000:]
        return done.stdout

    tool = None
    try:
        texts, asker, gone = (line.split()[0] for line in run(0, "tokens", "texts", "asker", "gone").splitlines())
        with open(tmp_path / "tool.log", "wb") as log:
            tool = subprocess.Popen([python, PROGRAM, "tool", texts], env=variables(1), stdout=log, stderr=log)
        shown = run(2, "ask", asker)
        assert "'letters': 5" in shown, shown + (tmp_path / "tool.log").read_text()[-3_000:]
        status, text = fetch(cluster[1], "GET", "/api/access/me", bearer(gone))
        assert status == 401 and "was revoked" in text
        assert fetch(cluster[1], "GET", "/v1/memory/plans", bearer(asker) | {"X-Tenant-ID": "another"})[0] == 403
    finally:
        if tool:
            tool.terminate()
            tool.wait(20)
        cluster.stop()
