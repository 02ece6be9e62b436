"""Cases for blobs."""

import json

from support.blob_requests import announcement, raw_upload
from support.exhaustion.connections import close_all, connect
from support.exhaustion.exempt import REQUEST
from support.exhaustion.table import Section
from support.probes.inputs import DELETE, KIB
from support.rawsocket import Response


def upload(c, number: int):
    """A refusal closes the connection, so each upload has its own."""
    return connect(c).send(c.signed(raw_upload(c.item(number).encode().ljust(128 * KIB)))).response()


def begin_upload(c, _):
    response = connect(c).send(c.signed(announcement(9))).response()
    return Response(200) if response.status == 100 else response


def delete_some(c):
    c.must(*(DELETE(f"/api/blobs/{json.loads(response.body)['$blob']}") for response in c.taken[:2]))


case = Section("Blobs")
case.exempt(REQUEST, "size of a blob")
case("blob_bytes", "size of all blobs", flags=("--blob-bytes", "4MiB"), take=upload, says="DELETE /api/blobs", back=delete_some)
case.count("blobs", "blobs", take=upload, says="DELETE /api/blobs", back=delete_some)
case("blob_transfers", "uploads and downloads in progress", node={"open_files": 256}, share=11, status=503,
     take=begin_upload, says="when some have ended", back=close_all)
