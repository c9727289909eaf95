"""Gives each object of an archive a format and a checksum, and encrypts the users' data in it.

    +--------+--------+----------+---------+
    | "RKVA" | format | checksum | content |
    | 4      | 1      | 16       |         |
    +--------+--------+----------+---------+

The checksum is XXH3 of the format, the object's name and the stored content. So it reveals an object under a
wrong name, and needs no secret key. It does not reveal forgery by someone who can write to the store.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import xxhash

from raftkv.backup.archive.errors import ArchiveCorrupted, ArchiveError, WrongKey
from raftkv.backup.archive.stores import INSTALL_ADVICE, Store

FORMAT: Final = 6
#: The key tag of data that is not encrypted.
PLAIN: Final = "plain"
_MAGIC: Final = b"RKVA"
_HEAD_BYTES: Final = 21
#: Upper limit of what the head and encryption add to an object.
_OVERHEAD_BYTES: Final = 1 << 20


def write_object(store: Store, name: str, content: bytes) -> None:
    """Create or replace an object. Raises ArchiveError."""
    store.put(name, _head_of(FORMAT, name, content) + content)


def read_object(store: Store, name: str, bytes_max: int) -> bytes:
    """Return the checked content of an object. Raises ArchiveCorrupted, or another ArchiveError."""
    stored = store.get(name, bytes_max + _OVERHEAD_BYTES)
    content = stored[_HEAD_BYTES:]
    number = int.from_bytes(stored[len(_MAGIC) : len(_MAGIC) + 1])
    if stored[:_HEAD_BYTES] != _head_of(number, name, content):
        raise ArchiveCorrupted(f"{store.url}/{name} is damaged: its checksum is wrong")
    if number != FORMAT:
        raise ArchiveError(
            f"{store.url}/{name} has format {number}, but this release supports {FORMAT}; use the release"
            " that wrote it"
        )
    return content


def _head_of(number: int, name: str, content: bytes) -> bytes:
    checksum = xxhash.xxh3_128(f"{number} {name}\n".encode())
    checksum.update(content)
    return _MAGIC + bytes([number]) + checksum.digest()


class Keys:
    """Keys of age: public ones to write with, and secret ones to read with."""

    def __init__(self, encrypt_to: Sequence[str], key_file: Path | None) -> None:
        """`key_file` is as `age-keygen` writes it, and may have several keys. Raises ArchiveError."""
        self._key_file = key_file
        self._identities = [] if key_file is None else _read_identities(key_file)
        self._recipients = [_recipient_of(text) for text in encrypt_to]
        names = " ".join(sorted(map(str, self._recipients)))
        #: Identifies the public keys, so that no snapshot reuses a file that other keys have encrypted.
        self.tag = hashlib.blake2b(names.encode(), digest_size=8).hexdigest() if names else PLAIN

    def encrypt(self, data: bytes) -> bytes:
        """Return `data` encrypted, or unchanged if there are no public keys."""
        return bytes(_pyrage().encrypt(data, self._recipients)) if self._recipients else data

    def decrypt(self, data: bytes, tag: str, url: str) -> bytes:
        """Undo the `encrypt` of keys with this tag. `url` is for the message of WrongKey."""
        if tag == PLAIN:
            return data
        if not self._identities:
            raise WrongKey(f"{url} is encrypted; give the secret key with --key-file")
        try:
            return bytes(_pyrage().decrypt(data, self._identities))
        except _pyrage().DecryptError:
            raise WrongKey(
                f"no key in {self._key_file} decrypts {url}; give the secret key that belongs to the"
                " backup's --encrypt-to"
            ) from None


def _recipient_of(text: str) -> Any:
    try:
        return _pyrage().x25519.Recipient.from_str(text.strip())
    except _pyrage().RecipientError:
        # The text is not repeated, because it may be the secret key.
        raise ArchiveError("--encrypt-to needs a public key as `age-keygen` prints it: age1...") from None


def _read_identities(path: Path) -> list[Any]:
    try:
        lines = [line.strip() for line in path.read_text(errors="replace").splitlines()]
        found = [_pyrage().x25519.Identity.from_str(line) for line in lines if line and line[0] != "#"]
    except OSError as error:
        raise ArchiveError(f"the key file {path} can't be read: {error.strerror}") from error
    except _pyrage().IdentityError:
        found = []
    if not found:
        raise ArchiveError(f"{path} must have secret keys as `age-keygen` writes them: AGE-SECRET-KEY-1...")
    return found


def _pyrage() -> Any:
    try:
        import pyrage
    except ImportError:
        raise ArchiveError(f"encryption needs the package pyrage; {INSTALL_ADVICE}") from None
    return pyrage
