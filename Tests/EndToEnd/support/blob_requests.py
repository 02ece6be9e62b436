"""Uploads and downloads of blobs over plain HTTP."""

import hashlib
from pathlib import Path

from support.rawsocket import request

MIB = 1 << 20


def digest_of(data: bytes) -> str:
    return "sha256:" + hashlib.sha256(data).hexdigest()


def path_of(data: bytes) -> str:
    return f"/api/blobs/{digest_of(data)}"


def send(node, data, headers=None, **query):
    """Posts bytes, or an iterator of chunks."""
    return node.request("POST", "/api/blobs", data=data, headers=headers, params=query, timeout=300)


def upload(node, data, headers=None, **query) -> dict:
    reply = send(node, data, headers, **query)
    assert reply.status_code == 201, reply.text
    return reply.json()


def upload_head(size: int, *headers: str) -> bytes:
    return request("POST", "/api/blobs", headers=(f"Content-Length: {size}", *headers))


def announcement(size: int, *headers: str) -> bytes:
    """The head of an upload that gets `100 Continue` once it is admitted."""
    return upload_head(size, "Expect: 100-continue", *headers)


def raw_upload(data: bytes, *headers: str) -> bytes:
    return upload_head(len(data), *headers) + data


def blob_files(node) -> list[Path]:
    """The files of a durable node's blobs, including temporary ones."""
    return [path for path in (node.data / "blobs").rglob("*") if path.is_file()]
