"""Drives pages in headless Chromium, and serves static sites for them."""

import functools
import http.server
import json
import re
import shutil
import subprocess
import tempfile
import threading
from pathlib import Path

import pytest
from websockets.sync.client import connect

from support.cluster import clean_environment, poll


class Site(http.server.ThreadingHTTPServer):
    """Serves a folder over HTTP on a free port."""

    def __init__(self, folder: Path, host: str = "127.0.0.1"):
        handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=str(folder))
        handler.func.log_message = lambda *_: None
        super().__init__((host, 0), handler)
        self.url = f"http://{host}:{self.server_port}"

    def __enter__(self):
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


class Page:
    """A page that is controlled through the Chrome DevTools Protocol."""

    def __init__(self, url: str):
        command = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
        if not command:
            pytest.skip("Chromium is missing: apt-get install chromium")
        self.profile = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self.errors = tempfile.NamedTemporaryFile()
        self.child = subprocess.Popen(
            [command, "--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--no-first-run",
             "--disable-background-networking", "--no-proxy-server", f"--user-data-dir={self.profile.name}",
             "--remote-debugging-port=0", url], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
            stderr=self.errors, env=clean_environment())
        try:
            browser = poll(lambda: re.search(r"ws://\S+", self.output()), 60, "Chromium listens")[0]
            self.context = connect(browser, proxy=None, max_size=None)
            self.socket, self.calls = self.context.__enter__(), 0
            target = poll(lambda: next((t for t in self.call("Target.getTargets")["targetInfos"]
                                        if t["url"].startswith(url.partition("?")[0])), None), 30, "the page is open")
            self.session = self.call("Target.attachToTarget", targetId=target["targetId"], flatten=True)["sessionId"]
            poll(self.is_loaded, 30, "the page is loaded")
        except BaseException:
            self.child.kill()
            raise

    def output(self) -> str:
        return Path(self.errors.name).read_text()[-2_000:]

    def request(self, method: str, session: str | None = None, **parameters) -> dict:
        self.calls += 1
        message = {"id": self.calls, "method": method, "params": parameters}
        self.socket.send(json.dumps(message | ({"sessionId": session} if session else {})))
        while (response := json.loads(self.socket.recv(timeout=30))).get("id") != self.calls:
            pass
        return response

    def call(self, method: str, session: str | None = None, **parameters) -> dict:
        response = self.request(method, session, **parameters)
        assert "result" in response, response
        return response["result"]

    def is_loaded(self) -> bool:
        # The call fails while one document replaces another, so the result may be missing.
        state = self.request("Runtime.evaluate", self.session, expression="document.readyState + location.protocol")
        return state.get("result", {}).get("result", {}).get("value") == "completehttp:"

    def run(self, script: str):
        """Evaluates a JavaScript expression in the page, awaits it if it is a promise, and returns the value."""
        response = self.call("Runtime.evaluate", self.session, expression=script, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in response, response
        return response["result"].get("value")

    def close(self):
        self.context.__exit__(None, None, None)
        self.child.terminate()
        self.child.wait(20)
        self.profile.cleanup()
