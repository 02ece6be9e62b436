"""A peer that sends a wrong blob, stalls or is slow cannot corrupt a node's copy, or keep the node from trying another peer."""

import contextlib
import hashlib
import select
import socket
import socketserver
import threading
import time

import pytest

from support.blob_requests import MIB, blob_files, path_of, upload
from support.cluster import LOOPBACK, free_ports, poll
from support.rawsocket import request

DATA = b"rhododendron"
MARKER = b"bulk"
REQUEST_BYTES = 40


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


def trickle(peer, data: bytes, slow_bytes: int):
    start = len(data) - slow_bytes
    peer.sendall(data[:start])
    for byte in data[start:]:
        time.sleep(0.5)
        peer.sendall(bytes([byte]))


class Impostor(socketserver.ThreadingTCPServer):
    """Relays links to a node, and responds to each request for a blob with `response`.

    It trickles the last `slow_bytes` of that. Every blob other than `DATA` is large, and never ends.
    """

    daemon_threads = True

    def __init__(self):
        super().__init__((LOOPBACK, free_ports(1)), None)
        self.node, self.response, self.requests = None, header() + part(DATA), 0
        self.slow_bytes = 0

    def finish_request(self, peer, _):
        with contextlib.suppress(OSError):
            if peer.recv(len(MARKER), socket.MSG_PEEK | socket.MSG_WAITALL) != MARKER:
                return self.relay(peer)
            peer.sendall(peer.recv(len(MARKER)))
            while wanted := peer.recv(REQUEST_BYTES, socket.MSG_WAITALL):
                self.requests += 1
                if wanted.startswith(hashlib.sha256(DATA).digest()):
                    trickle(peer, self.response, self.slow_bytes)
                    continue
                peer.sendall(header(9 * MIB))
                if int.from_bytes(wanted[32:], "little") >= 9 * MIB:
                    trickle(peer, part(bytes(200)), 200)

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


def start_reader(cluster, impostor):
    """Puts the impostor before the first node, and returns the second. All nodes have `DATA`."""
    impostor.node, reader = cluster[0], cluster[1]
    impostor.node.command += ["--advertise", f"{LOOPBACK}:{impostor.server_address[1]}"]
    cluster.needs_founding = True
    cluster.start()
    # The uploader's node is the first that others try.
    upload(impostor.node, DATA, ack=len(cluster))
    assert reader.get(path_of(DATA)).headers["Content-Type"] == "a/b"
    return reader


def test_a_trickling_peer_is_abandoned_for_another(make_cluster, impostor):
    reader = start_reader(make_cluster(3, durable=True), impostor)
    impostor.response, impostor.slow_bytes, impostor.requests = header(200) + part(bytes(200)), 200, 0
    blob_files(reader)[0].unlink()
    assert poll(lambda: reader.get(path_of(DATA)), 20, "the blob arrives").content == DATA
    assert impostor.requests == 1


def test_a_slow_transfer_finishes_if_no_peer_is_faster(make_cluster, impostor):
    reader = start_reader(make_cluster(2, durable=True), impostor)
    impostor.slow_bytes = len(DATA)
    blob_files(reader)[0].unlink()
    assert poll(lambda: reader.get(path_of(DATA)), 40, "the blob arrives").content == DATA


def test_downloads_of_large_blobs_do_not_block_a_small_one(make_cluster, impostor):
    reader = start_reader(make_cluster(2, durable=True), impostor)
    impostor.requests = 0
    with contextlib.ExitStack() as clients:
        for number in range(20):
            client = clients.enter_context(socket.create_connection((reader.host, reader.http)))
            client.sendall(request("GET", path_of(bytes([number]))))
        poll(lambda: impostor.requests >= 16, 20, "the large transfers begin")
        next(file for file in blob_files(reader) if not file.suffix).unlink()
        assert reader.get(path_of(DATA), timeout=20).content == DATA


def test_a_node_gets_the_right_bytes_despite_a_faulty_peer(make_cluster, impostor):
    reader = start_reader(make_cluster(3, durable=True), impostor)
    [file] = blob_files(reader)
    for fault, response in FAULTS.items():
        impostor.response, impostor.requests = response, 0
        file.unlink()
        assert poll(lambda: reader.get(path_of(DATA)), 20, f"the blob arrives despite {fault}").content == DATA, fault
        assert impostor.requests > 0 and blob_files(reader) == [file], fault
