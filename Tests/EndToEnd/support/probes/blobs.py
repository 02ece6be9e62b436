"""Probes for blobs."""

from support.blob_requests import MIB, announcement, raw_upload
from support.probes.table import Section

probe = Section("Blobs")


@probe("size of a blob", flags=("--blob-size", "2MiB"))
def blob_size(t):
    t.send(announcement(2 * MIB + 1), 413, wire=t.connect())
    t.send(raw_upload(bytes(2 * MIB)))


@probe("size of all blobs", flags=("--blob-bytes", "4MiB"))
def blob_bytes(t):
    for number in range(4):
        t.send(raw_upload(bytes([number]) * MIB))
    t.send(raw_upload(b"x"), 507)


@probe("blobs", flags=("--limit", "blobs=16"))
def blob_count(t):
    t.fill(16, lambda number: raw_upload(bytes([number])), 507)


@probe("uploads and downloads in progress", open_files=8_192)
def blob_transfers(t):
    for number in range(513):
        t.require(t.exchange(announcement(9), t.connect()), 100 if number < 512 else 503)
