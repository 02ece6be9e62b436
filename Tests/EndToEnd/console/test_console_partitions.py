"""The console while members are silent, also for so long that the sides have forgotten each other."""

import contextlib
import http.server
import select
import socket
import socketserver
import ssl
import subprocess
import threading
from pathlib import Path

from playwright.sync_api import expect

from support.cluster import LOOPBACK, poll
from support.commands import hypha, succeeded
from support.console import expect_views, tab, visit
from support.world import HOUR, call, settle


class TLSProxy(socketserver.ThreadingTCPServer):
    """Serves the port `target` over TLS, because a node does not use TLS on the loopback interface."""

    daemon_threads = True

    def __init__(self, certificate: Path):
        super().__init__((LOOPBACK, 0), socketserver.BaseRequestHandler)
        self.url, self.target = f"https://{LOOPBACK}:{self.server_address[1]}", 0
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.load_cert_chain(certificate)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request, _):
        with (contextlib.suppress(OSError), self.context.wrap_socket(request, server_side=True) as client,
              socket.create_connection((LOOPBACK, self.target)) as node):
            while True:
                [source, *_] = select.select([client, node], [], [])[0]
                if not (data := source.recv(65_536)):
                    return
                (node if source is client else client).sendall(data)

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


def launch_with_key(world, directory: Path, *flags: list[str]) -> tuple[list, str]:
    """Starts the nodes a, b and c, each with its own flags. Returns them, and the operator's token."""
    key = directory / "key"
    key.write_text(succeeded(hypha("key", "new")))
    token = succeeded(hypha("key", "show", "--token", "--key-file", str(key))).strip()
    nodes = [world.machine(name, "--key-file", str(key), *own, durable=False) for name, own in zip("abc", flags)]
    for node in nodes:
        node.session.headers["Authorization"] = f"Bearer {token}"
        node.start()
    settle(nodes)
    return nodes, token


def partition_for_long(world, a, b, c):
    world.cut([a, b], [c])
    world.elapse(HOUR)
    poll(lambda: [call(node, "GET", "/api/cluster/views")["members"] for node in (a, b, c)] == [2, 2, 1], 60, "the sides forget each other")


def admits(node, origin: str) -> bool:
    return {200: True, 403: False}[node.get("/api/cluster", headers={"Origin": origin}).status_code]


def expect_both_sides(page):
    expect(page.get_by_role("status")).to_have_text("Partitioned: a, b | c. Each side keeps working.")
    expect_views(page, "a alive alive unknown", "b alive alive unknown", "c unknown unknown alive")


def test_without_a_key_it_sees_both_sides_until_a_member_is_removed(page, world):
    a, b, c = world.launch("a b c", durable=False)
    partition_for_long(world, a, b, c)
    for url in a.url, f"http://localhost:{a.http}":
        visit(page, f"{url}/#/")
        expect_both_sides(page)
    for stranger in f"http://{LOOPBACK}:1", "http://localhost:1", a.url.replace("http", "https"), f"http://evil.example:{a.http}":
        assert not admits(c, stranger), stranger

    assert admits(a, c.url)
    succeeded(hypha("member", "remove", "c", "--node", a.url))
    poll(lambda: not admits(a, c.url), 30, "a refuses the pages of the removed member")


def test_over_tls_it_sees_both_sides(browser, world, tmp_path):
    certificate = tmp_path / "certificate.pem"
    subprocess.run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=test", "-keyout", certificate, "-out", certificate],
                   check=True, capture_output=True)
    with contextlib.ExitStack() as stack:
        proxies = [stack.enter_context(TLSProxy(certificate)) for _ in range(3)]
        nodes, token = launch_with_key(world, tmp_path, *(["--public-url", proxy.url] for proxy in proxies))
        for proxy, node in zip(proxies, nodes):
            proxy.target = node.http
        partition_for_long(world, *nodes)
        page = stack.enter_context(tab(browser, ignore_https_errors=True))
        page.goto(f"{proxies[0].url}/#{token}")
        expect_both_sides(page)
        # No member has announced this address.
        page.goto(f"{nodes[0].url}/#{token}")
        expect_views(page, "a alive alive unknown", "b alive alive unknown", "c It runs, but refuses pages from this address. Open its own console.")


def test_with_a_key_and_without_tls_it_keeps_the_token_from_the_other_side_and_says_so(page, world, tmp_path):
    (a, b, c), token = launch_with_key(world, tmp_path, [], [], [])
    assert admits(c, a.url)
    partition_for_long(world, a, b, c)
    assert not admits(c, a.url)
    sent = []
    page.on("request", lambda request: sent.append(request))
    page.goto(f"{a.url}/#{token}")
    expect(page.get_by_role("status")).to_have_text("This side has lost c, and the page cannot see the other side.")
    expect_views(page, "a alive alive unknown", "b alive alive unknown",
                 "c Its peers do not vouch for its address, so the page sends it your token only over TLS. Open its own console.")
    visit(page, f"{a.url}/#/cluster/c")
    assert {(it.url, it.headers.get("authorization")) for it in sent if it.url.startswith(c.url)} == {(f"{c.url}/health", None)}
    world.heal()
    expect(page.get_by_role("status")).to_contain_text("3 nodes agree.")


def test_a_stranger_at_the_address_of_a_dead_member_gets_no_token(page, world, tmp_path):
    class Stranger(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            received.append(self.path + str(self.headers))
            self.send_response(204 if self.command == "OPTIONS" else 404)
            self.send_header("Access-Control-Allow-Origin", "*")
            self.send_header("Access-Control-Allow-Headers", "authorization")
            self.end_headers()

        do_OPTIONS = do_HEAD = do_GET

    received = []
    (a, b, c), token = launch_with_key(world, tmp_path, [], [], [])
    c.kill()
    page.goto(f"{a.url}/#{token}")
    expect(page.get_by_role("status")).to_have_text("c does not respond.")
    with http.server.ThreadingHTTPServer((LOOPBACK, c.http), Stranger) as stranger:
        threading.Thread(target=stranger.serve_forever, daemon=True).start()
        expect(page.get_by_role("status")).to_have_text("This side has lost c, and the page cannot see the other side.")
        for view in "cluster/c", "groups", "events":
            visit(page, f"{a.url}/#/{view}")
        a.kill()
        b.kill()
        expect(page.get_by_role("status")).to_contain_text("No node responds.")
        stranger.shutdown()
    assert received and not [request for request in received if token in request]
