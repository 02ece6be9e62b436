"""An independent reader of wrapped keysets, after docs/internals/keys.md."""

import base64
import hmac
import io
from dataclasses import dataclass
from pathlib import Path

from cryptography.hazmat.primitives.ciphers.aead import AESGCM


@dataclass
class Keyset:
    data_keys: dict[bytes, bytes]
    # Each has 4 bytes for its name, and 32 for its private key.
    authorities: list[bytes]


def decoded(text: str) -> bytes:
    return base64.urlsafe_b64decode(text + "==")


def varint(stream: io.BytesIO) -> int:
    byte = stream.read(1)[0]
    return byte if byte < 128 else byte - 128 + (varint(stream) << 7)


def read_keyset(data: Path) -> Keyset:
    """The keyset of a node's data directory."""
    lines = [line.split() for line in (data / "keys").read_text().splitlines()]
    key = next(decoded(words[0].removeprefix("hyk1_")) for words in lines if words[0].startswith("hyk1_"))
    [wrapped] = [decoded(words[2]) for words in lines if words[:2] == ["keyset", key[:4].hex()]]
    content = b"".join(hmac.digest(key[4:], b"hypha content %d" % half, "sha256")[:16] for half in (1, 2))
    salt = wrapped[:32]
    secret = hmac.digest(hmac.digest(salt, content, "sha256"), b"hypha keyset 1\x01", "sha256")
    stream = io.BytesIO(AESGCM(secret).decrypt(bytes(12), wrapped[32:], salt))
    keys = [(stream.read(4), varint(stream), stream.read(32)) for _ in range(varint(stream))]
    return Keyset({name: secret for name, _, secret in keys}, [stream.read(36) for _ in range(varint(stream))])


def remove_keyset(backup: Path):
    """Makes a backup depend on the file `keys`, without damaging it."""
    (backup / "keyset").unlink()
    (backup / "files.list").write_text((backup / "files.list").read_text().replace("keyset 1\n", ""))
