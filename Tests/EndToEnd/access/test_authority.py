"""The cluster's authority signs only for private names, and `hypha login` trusts nothing but that authority."""

import datetime
import socket
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from ipaddress import ip_address

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from support.cluster import hypha_binary, poll
from support.keysets import read_keyset
from support.machines import PORT, environment, log_in, run, wait_healthy

ADDRESS = "198.18.0.1"


def served_authority(address: str = ADDRESS) -> str:
    return run(["curl", "-skf", f"https://{address}:{PORT}/authority.pem"], {})


def is_valid(authority: str, name: str, address: str = ADDRESS) -> bool:
    context = ssl.create_default_context(cadata=authority)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    try:
        context.wrap_socket(socket.create_connection((address, PORT), 5), server_hostname=name).close()
    except ssl.SSLCertVerificationError:
        return False
    return True


def authority_key(node) -> ec.EllipticCurvePrivateKey:
    """The authority's private key, as any member has it."""
    scalar = int.from_bytes(read_keyset(node.data).authorities[0][4:])
    return ec.derive_private_key(scalar & (1 << 255) - 1 | 1, ec.SECP256R1())


def sign(subject: x509.Name, key, issuer: x509.Name, signer, extension) -> str:
    now = datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number(),
                                      now - datetime.timedelta(days=1), now + datetime.timedelta(days=1))
    return builder.add_extension(extension, False).sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def subject_of(pem: str) -> x509.Name:
    return x509.load_pem_x509_certificate(pem.encode()).subject


def login(url: str, home, token: str, *flags: str, **variables: str) -> subprocess.CompletedProcess:
    return subprocess.run([hypha_binary(), "login", url, *flags], env=environment(home, HYPHA_TOKEN=token, **variables),
                          capture_output=True, text=True, timeout=20)


class Impostor:
    """An HTTPS server with a self-signed certificate. It serves `authority`, and records the tokens that it receives."""

    def __init__(self, directory):
        self.certificate, key = directory / "impostor.pem", directory / "impostor.key"
        subprocess.run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "1",
                        "-subj", "/CN=impostor", "-addext", "subjectAltName=IP:198.18.0.254", "-keyout", key, "-out", self.certificate],
                       check=True, capture_output=True)
        self.authority, self.tokens = "", []
        impostor = self

        class Handler(BaseHTTPRequestHandler):
            def log_message(self, *_):
                pass

            def do_GET(self):
                impostor.tokens += self.headers.get_all("Authorization", [])
                body = (impostor.authority if self.path == "/authority.pem" else '{"subject":"ada"}').encode()
                self.send_response(200)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.certificate, key)
        self.server = HTTPServer(("198.18.0.254", 0), Handler)
        self.server.socket = context.wrap_socket(self.server.socket, server_side=True)
        self.url = f"https://198.18.0.254:{self.server.server_port}"
        threading.Thread(target=self.server.serve_forever, daemon=True).start()


@pytest.fixture
def impostor(lan_hosts, tmp_path):
    made = Impostor(tmp_path)
    yield made
    made.server.shutdown()
    made.server.server_close()


def test_login_sends_the_token_only_to_a_server_of_the_tokens_authority(edge, impostor, tmp_path):
    token = edge.operate("token", "create", "ada").strip()
    real, own = served_authority(), impostor.certificate.read_text()
    for impostor.authority in (own, real, real + own, own + real):
        for variables in ({}, {"SSL_CERT_FILE": str(impostor.certificate)}):
            assert login(impostor.url, tmp_path, token, **variables).returncode == 1
    assert impostor.tokens == [] and not (tmp_path / ".config/hypha").exists()


def test_login_keeps_only_the_certificate_with_the_fingerprint(edge, impostor, tmp_path):
    """With --system-ca the user trusts the server, but still not the other authorities that it offers."""
    token = edge.operate("token", "create", "ada").strip()
    real = served_authority()
    impostor.authority = impostor.certificate.read_text() + real
    done = login(impostor.url, tmp_path, token, "--system-ca", SSL_CERT_FILE=str(impostor.certificate))
    assert done.returncode == 0, done.stderr
    assert (tmp_path / ".config/hypha/authority.pem").read_text() == real


def test_login_refuses_the_authoritys_key_without_its_constraints(edge, impostor, tmp_path):
    token, key, name = edge.operate("token", "create", "ada").strip(), authority_key(edge), subject_of(served_authority())
    wide = x509.NameConstraints([x509.DNSName("com")], None)
    for extension in (x509.BasicConstraints(True, 0), wide):
        impostor.authority = sign(name, key, name, key, extension)
        done = login(impostor.url, tmp_path, token, "--system-ca", SSL_CERT_FILE=str(impostor.certificate))
        assert done.returncode == 1 and "name constraints" in done.stderr, done.stderr
    assert impostor.tokens == []


def test_login_sends_no_token_over_a_network_without_tls(edge, tmp_path):
    with socket.create_server(("198.18.0.254", 0)) as listener:
        listener.setblocking(False)
        done = login(f"198.18.0.254:{listener.getsockname()[1]}", tmp_path, edge.operate("token", "create", "ada").strip())
        assert done.returncode == 1 and "https://" in done.stderr
        with pytest.raises(BlockingIOError):
            listener.accept()


def test_login_accepts_a_tenants_token(edge, tmp_path):
    edge.operate("tenant", "create", "acme")
    done = login(edge.url, tmp_path, edge.operate("token", "create", "ada", "--tenant", "acme").strip())
    assert done.returncode == 0 and "logged in as ada" in done.stdout, done.stderr


def test_a_holder_of_the_key_cannot_sign_for_public_sites(machines, tmp_path):
    node = machines(0, "--lan", "--http", f"127.0.0.1:5000,{ADDRESS}:{PORT}", "--host", "com")
    authority = tmp_path / "authority.pem"
    authority.write_text(served_authority())

    def verifies(name: x509.GeneralName) -> bool:
        leaf = sign(x509.Name.from_rfc4514_string("CN=leaf"), ec.generate_private_key(ec.SECP256R1()), subject_of(authority.read_text()),
                    authority_key(node), x509.SubjectAlternativeName([name]))
        return subprocess.run(["openssl", "verify", "-CAfile", authority], input=leaf, text=True, capture_output=True).returncode == 0

    assert all(verifies(x509.DNSName(name)) for name in ("localhost", "a.lan", "com"))
    assert not any(verifies(x509.DNSName(name)) for name in ("example.com", "*.example.org", "api.provider.example", "plan"))
    assert all(verifies(x509.IPAddress(ip_address(address))) for address in ("10.0.0.5", "192.168.1.1", "fd00::1"))
    assert not any(verifies(x509.IPAddress(ip_address(address))) for address in ("1.1.1.1", "172.32.0.1", "2001:db8::1"))


def test_private_names_are_certified_and_public_ones_reported(machines):
    node = machines(0, "--lan", "--http", f"127.0.0.1:5000,{ADDRESS}:{PORT}", "--host", "box,box.lan,api.provider.example,8.8.8.8",
                    "--public-url", "https://front/hypha")
    authority = served_authority()
    assert [name for name in (ADDRESS, "127.0.0.1", "localhost", "box", "box.lan", "front") if not is_valid(authority, name)] == []
    assert not is_valid(authority, "api.provider.example") and not is_valid(authority, "8.8.8.8")
    warning = next(line for line in node.log().splitlines() if "the certificate omits" in line)
    assert "api.provider.example" in warning and "8.8.8.8" in warning and "--tls-cert" in warning


def test_one_nodes_authority_is_valid_for_the_others(edge, machines):
    earlier, address = served_authority(), "198.18.0.2"
    other = machines(1, "--lan", "--join", edge.address, "--http", f"127.0.0.1:5000,{address}:{PORT}", "--host", "m1",
                     key=edge.operate("key", "show").strip())
    poll(lambda: edge.sees(edge, other), 20, "the second node has joined")
    wait_healthy(other)
    assert is_valid(earlier, address, address), "a name that the earlier constraints lack does not spoil the address"
    poll(lambda: is_valid(served_authority(), "m1", address), 10, "the first node's authority permits the second one's name")


def test_a_client_certificate_may_have_a_name_with_dots(edge, tmp_path):
    variables = log_in(edge, tmp_path)
    (tmp_path / "ada.pem").write_text(edge.operate("cert", "ada.lovelace"))
    assert '"subject":"ada.lovelace"' in run(["curl", "-sf", "--cert", str(tmp_path / "ada.pem"), f"{edge.url}/api/access/me"], variables)
