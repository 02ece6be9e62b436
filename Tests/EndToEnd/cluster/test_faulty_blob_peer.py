"""A peer that sends a wrong blob or stalls cannot corrupt a node's copy, or keep the node from trying another peer."""

import contextlib
import hashlib
import select
import socket
import socketserver
import threading

import pytest

from support.blob_requests import blob_files, path_of, upload
from support.cluster import LOOPBACK, free_ports, poll

DATA = b"rhododendron"
MARKER = b"bulk"


def part(data: bytes) -> bytes:
    return len(data).to_bytes(4, "little") + data


def header(size: int = len(DATA)) -> bytes:
    """See `BlobHeader`. The two texts are the uploader and the media type."""
    return part(hashlib.sha256(DATA).digest() + size.to_bytes(8, "little") + b"\x00" + b"\x03a/b")


FAULTS = {
    "other bytes": header() + part(DATA.upper()),
    "too few bytes": header(3) + part(DATA[:3]),
    "an early end": header() + part(DATA[:3]) + part(b""),
    "an oversized part": header() + b"\xff" * 4,
    "a malformed header": part(b"?"),
    "a stall": header() + part(DATA)[:-1],
    "a size beyond every disk": header(1 << 47),
}


class Impostor(socketserver.ThreadingTCPServer):
    """Relays links to a node, and responds to each request for a blob with `response`."""

    daemon_threads = True

    def __init__(self):
        super().__init__((LOOPBACK, free_ports(1)), None)
        self.node, self.response, self.requests = None, header() + part(DATA), 0

    def finish_request(self, peer, _):
        with contextlib.suppress(OSError):
            if peer.recv(len(MARKER), socket.MSG_PEEK | socket.MSG_WAITALL) != MARKER:
                return self.relay(peer)
            peer.sendall(peer.recv(len(MARKER)))
            while peer.recv(32, socket.MSG_WAITALL):
                self.requests += 1
                peer.sendall(self.response)

    def relay(self, peer):
        with socket.create_connection((self.node.host, self.node.gossip)) as node:
            while data := (source := select.select([peer, node], [], [])[0][0]).recv(65_536):
                (node if source is peer else peer).sendall(data)


@pytest.fixture
def impostor():
    with Impostor() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def test_a_node_gets_the_right_bytes_despite_a_faulty_peer(make_cluster, impostor):
    cluster = make_cluster(3, durable=True)
    impostor.node, reader, _ = cluster
    impostor.node.command += ["--advertise", f"{LOOPBACK}:{impostor.server_address[1]}"]
    cluster.needs_founding = True
    cluster.start()
    # The uploader's node is the first that others try.
    upload(impostor.node, DATA, ack=3)
    assert reader.get(path_of(DATA)).headers["Content-Type"] == "a/b"
    [file] = blob_files(reader)
    for fault, response in FAULTS.items():
        impostor.response, impostor.requests = response, 0
        file.unlink()
        assert poll(lambda: reader.get(path_of(DATA)), 20, f"the blob arrives despite {fault}").content == DATA, fault
        assert impostor.requests > 0 and blob_files(reader) == [file], fault
