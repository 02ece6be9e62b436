"""Clients on other machines connect to any node over TLS, and need only a token to establish trust."""

import contextlib
import json
import os
import selectors
import shutil
import signal
import socket
import ssl
import subprocess
import time

import pytest
import requests
from websockets.sync.client import connect

from support import environments
from support.callers import paused
from support.cluster import clean_environment, hypha_binary, poll
from support.machines import PORT, environment, log_in, run


def test_unmodified_clients_need_one_token(edge, tmp_path):
    variables = log_in(edge, tmp_path)
    bearer = f"Authorization: Bearer {variables['HYPHA_TOKEN']}"
    assert '"subject":"ada"' in run(["curl", "-sf", f"{edge.url}/api/access/me", "-H", bearer], variables)
    script = ("import os, urllib.request as u; print(u.urlopen(u.Request(os.environ['HYPHA_NODES'] + '/api/access/me', "
              "headers={'Authorization': 'Bearer ' + os.environ['HYPHA_TOKEN']})).read().decode())")
    assert '"subject":"ada"' in run(["python3", "-c", script], variables)
    if shutil.which("node"):
        script = ("fetch(process.env.HYPHA_NODES + '/api/access/me', {headers: {Authorization: 'Bearer ' + "
                  "process.env.HYPHA_TOKEN}}).then(r => r.text()).then(t => console.log(t))")
        assert '"subject":"ada"' in run(["node", "-e", script], variables)
    # A client that does not trust the cluster's authority fails certificate verification.
    strange = subprocess.run(["curl", "-s", f"{edge.url}/health"], env=clean_environment(), capture_output=True)
    assert strange.returncode == 60
    plain = ["curl", "-sf", f"{edge.url.replace('https:', 'http:')}/api/access/me", "-H", bearer]
    assert subprocess.run(plain, env=clean_environment(), capture_output=True, timeout=30).returncode != 0
    wrong = subprocess.run([hypha_binary(), "login", edge.url], capture_output=True, text=True,
                           env=environment(tmp_path, HYPHA_TOKEN=variables["HYPHA_TOKEN"].split(".")[0] + "." + "0" * 22))
    assert wrong.returncode == 1 and "not a node of the cluster that issued this token" in wrong.stderr


NATS = """
import asyncio, os, ssl, sys, nats
async def main(token):
    context = ssl.create_default_context(cafile=os.environ["SSL_CERT_FILE"])
    async def tell(error):
        print(error, file=sys.stderr)
    client = await nats.connect("nats://198.18.0.1:4222", tls=context, token=token, allow_reconnect=False, error_cb=tell)
    print((await client.request("$HYPHA.api", b'{"path": "/api/access/me"}')).data.decode())
asyncio.run(main(os.environ["HYPHA_TOKEN"]))
"""


def test_nats_clients_use_tls_and_need_the_token(edge, tmp_path):
    variables = log_in(edge, tmp_path)
    python = environments.require("newer")
    assert '"subject":"ada"' in run([python, "-c", NATS], variables)
    nobody = subprocess.run([python, "-c", NATS], capture_output=True, text=True, timeout=20,
                            env=clean_environment(**variables | {"HYPHA_TOKEN": "hypha_nonsense"}))
    assert nobody.returncode != 0 and "authorization violation" in nobody.stderr.lower(), nobody.stderr


def test_large_bodies_streams_and_sockets_pass_whole(edge, tmp_path):
    variables = log_in(edge, tmp_path)
    headers = {"Authorization": f"Bearer {variables['HYPHA_TOKEN']}"}
    bundle = variables["REQUESTS_CA_BUNDLE"]
    text = os.urandom(400_000).hex()
    with requests.Session() as session:
        session.trust_env, session.verify = False, bundle
        assert session.get(f"{edge.url}/health").status_code == 200
        assert session.get(f"{edge.url}/api/events").status_code == 401
        session.headers.update(headers)
        stream = session.get(f"{edge.url}/api/stream?topic=big.>", stream=True, timeout=10)
        context = ssl.create_default_context(cafile=bundle)
        with connect(edge.url.replace("https", "wss") + "/ws", additional_headers=headers, ssl=context,
                     proxy=None, max_size=None) as client:
            client.send(json.dumps({"type": "subscribe", "filter": {"topic": "big.>"}, "ref": 1}))
            while json.loads(client.recv(timeout=5))["type"] != "subscribed":
                pass
            for number in range(5):
                event = {"topic": f"big.{number}", "type": "t", "source": "ada", "data": text}
                assert session.post(f"{edge.url}/api/events", json=event).status_code == 201
            for number in range(5):
                event = json.loads(client.recv(timeout=10))["data"]
                assert (event["topic"], event["data"]) == (f"big.{number}", text)
        found = 0
        for line in stream.iter_lines(chunk_size=65536):
            if line.startswith(b"data: {") and text.encode() in line:
                found += 1
                if found == 5:
                    break
        stream.close()


def test_incomplete_handshakes_affect_no_other_client(edge, tmp_path):
    variables = log_in(edge, tmp_path)
    half = []
    try:
        for _ in range(1_000):
            half.append(socket.create_connection(("198.18.0.1", PORT), timeout=5))
            half[-1].send(b"\x16\x03\x01\x02\x00\x01")
        for _ in range(20):
            assert run(["curl", "-sf", "-m", "5", f"{edge.url}/health"], variables)
    finally:
        for connection in half:
            connection.close()
    assert edge.metric("hypha_sessions ") == 0 and edge.members()


def test_a_crowd_that_connects_at_once_completes_its_handshakes(edge):
    """A handshake gives way after two seconds, so the one thread of all clients does its slow part while the node is stopped."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with contextlib.ExitStack() as stack, selectors.DefaultSelector() as selector:
        with paused(edge):
            for _ in range(600):
                client = context.wrap_socket(socket.create_connection(("198.18.0.1", PORT), timeout=5), do_handshake_on_connect=False)
                stack.enter_context(client).setblocking(False)
                with pytest.raises(ssl.SSLWantReadError):
                    client.do_handshake()
                selector.register(client, selectors.EVENT_READ)
        while selector.get_map():
            assert (ready := selector.select(30)), f"{len(selector.get_map())} clients still wait"
            for key, _ in ready:
                with contextlib.suppress(ssl.SSLWantReadError):
                    key.fileobj.do_handshake()
                    selector.unregister(key.fileobj)


def certificate(directory, name: str, days: int = 2) -> tuple[str, str]:
    """Creates a self-signed certificate."""
    key, made = directory / f"{name}.key", directory / f"{name}.pem"
    subprocess.run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", str(days),
                    "-subj", f"/CN={name}", "-addext", "subjectAltName=IP:198.18.0.1", "-keyout", key, "-out", made],
                   check=True, capture_output=True)
    return key, made


def test_a_renewed_certificate_is_picked_up_and_ends_no_connection(machines, tmp_path):
    old, new = certificate(tmp_path, "old"), certificate(tmp_path, "new")
    key, made = tmp_path / "now.key", tmp_path / "now.pem"
    shutil.copy(old[0], key)
    shutil.copy(old[1], made)
    node = machines(0, "--lan", "--http", f"127.0.0.1:5000,198.18.0.1:{PORT}", "--tls-cert", str(made), "--tls-key",
                    str(key), "--network-anonymous", "reader")
    context = ssl.create_default_context(cafile=old[1])
    with connect(f"wss://198.18.0.1:{PORT}/ws", ssl=context, proxy=None) as client:
        client.send(json.dumps({"type": "ping"}))
        assert json.loads(client.recv(timeout=5))["type"] == "pong"
        earlier = node.output().count(line := "installed a new TLS certificate")
        shutil.copy(new[0], key)
        shutil.copy(new[1], made)
        poll(lambda: node.output().count(line) > earlier, 20, "the new certificate is installed")
        client.send(json.dumps({"type": "ping"}))
        assert json.loads(client.recv(timeout=5))["type"] == "pong"
    metrics = requests.get(f"https://198.18.0.1:{PORT}/metrics", verify=str(new[1]), proxies={"https": None}).text
    end = subprocess.run(["openssl", "x509", "-enddate", "-noout", "-in", new[1]], capture_output=True, text=True).stdout.strip().split("=")[1]
    shown = next(line for line in metrics.splitlines() if line.startswith("hypha_tls_certificate_expiry_seconds"))
    assert int(shown.split()[1]) == pytest.approx(ssl.cert_time_to_seconds(end), abs=2)


def test_a_certificate_near_its_end_causes_a_warning_until_it_is_renewed(machines, tmp_path):
    key, made = certificate(tmp_path, "node")
    node = machines(0, "--lan", "--http", f"127.0.0.1:5000,198.18.0.1:{PORT}", "--tls-cert", str(made), "--tls-key", str(key))
    node.wait_for_output("certificate_expiring: the TLS certificate expires")
    assert "certificate_expiring" in [warning["code"] for warning in node.health()["warnings"]]
    certificate(tmp_path, "node", days=15)
    node.wait_for_output("certificate_expiring has ended")


def test_an_invalid_certificate_changes_nothing(machines, tmp_path):
    (old_key, old), (other_key, _) = certificate(tmp_path, "old"), certificate(tmp_path, "other")
    key, made = tmp_path / "now.key", tmp_path / "now.pem"
    shutil.copy(old_key, key)
    shutil.copy(old, made)
    node = machines(0, "--lan", "--http", f"127.0.0.1:5000,198.18.0.1:{PORT}", "--tls-cert", str(made), "--tls-key", str(key))
    rsa, sealed = tmp_path / "rsa.key", tmp_path / "sealed.key"
    subprocess.run(["openssl", "genrsa", "-out", rsa, "2048"], check=True, capture_output=True)
    subprocess.run(["openssl", "ec", "-in", old_key, "-aes256", "-passout", "pass:x", "-out", sealed], check=True, capture_output=True)
    for wrong in (other_key, rsa, sealed):
        shutil.copy(wrong, key)
        before = node.output().count("still using the old TLS certificate")
        node.child.send_signal(signal.SIGHUP)
        poll(lambda: node.output().count("still using the old TLS certificate") > before, 10, f"{wrong} is refused")
        reply = requests.get(f"https://198.18.0.1:{PORT}/health", verify=str(old), proxies={"https": None}, timeout=5)
        assert reply.status_code == 200


def seconds(pid: int) -> float:
    """The processor time that a process has used."""
    fields = open(f"/proc/{pid}/stat").read().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def test_clients_that_do_not_read_cost_nothing(edge):
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    silent = []
    for count in range(5, 14):
        plain = socket.socket()
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        plain.connect(("198.18.0.1", PORT))
        silent.append(context.wrap_socket(plain))
        head = b"GET /openapi.json HTTP/1.1\r\nHost: 198.18.0.1\r\n"
        silent[-1].sendall((head + b"\r\n") * count + head + b"Connection: close\r\n\r\n")
    # The node waits two seconds for them before it hangs up.
    time.sleep(3)
    before = seconds(edge.pid)
    time.sleep(1)
    used = seconds(edge.pid) - before
    for client in silent:
        client.close()
    # A busy loop would use the whole core.
    assert used < 0.7


def test_a_client_that_sends_invalid_tokens_is_throttled(edge, tmp_path):
    variables = log_in(edge, tmp_path)
    with requests.Session() as session:
        session.trust_env, session.verify = False, variables["REQUESTS_CA_BUNDLE"]
        good = {"Authorization": f"Bearer {variables['HYPHA_TOKEN']}"}
        assert session.get(f"{edge.url}/api/events", headers=good).status_code == 200
        tries = [session.get(f"{edge.url}/api/events", headers={"Authorization": f"Bearer hyt_{n:012x}_x"}) for n in range(12)]
        assert [reply.status_code for reply in tries] == [401] * 10 + [429] * 2 and "Retry-After" in tries[-1].headers
        assert session.get(f"{edge.url}/api/events", headers=good).status_code == 200


def test_a_client_certificate_authenticates_its_name(edge, tmp_path):
    variables = log_in(edge, tmp_path)
    made = edge.operate("cert", "carl", "--for", "1h")
    assert "BEGIN CERTIFICATE" in made and "PRIVATE KEY" in made
    (tmp_path / "carl.pem").write_text(made)
    certificate_of = ["--cert", str(tmp_path / "carl.pem")]
    me = json.loads(run(["curl", "-sf", *certificate_of, f"{edge.url}/api/access/me"], variables))
    assert (me["subject"], me["agent_id"]) == ("carl", "carl")
    event = json.dumps({"topic": "a", "type": "t", "source": "carl"})
    post = ["curl", "-s", "-o", "/dev/null", "-w", "%{http_code}", "-H", "Content-Type: application/json", f"{edge.url}/api/events"]
    assert run([*post, *certificate_of, "-d", event], variables) == "201"
    assert run([*post, *certificate_of, "-d", event.replace("carl", "ada")], variables) == "403"
    # A client certificate from another issuer is rejected, not ignored.
    key, other = certificate(tmp_path, "mallory")
    refused = subprocess.run(["curl", "-s", "--cert", other, "--key", key, f"{edge.url}/health"], env=clean_environment(**variables))
    assert refused.returncode != 0
    assert run(["curl", "-sf", f"{edge.url}/health"], variables)
