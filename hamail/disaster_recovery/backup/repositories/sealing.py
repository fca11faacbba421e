"""Implements restic's encryption and decompression, and corrects small damage in encrypted data.

A sealed message is a nonce, a text encrypted with AES-CTR, and a Poly1305-AES authentication tag.
"""

import base64
import ctypes
import hashlib
import json
import os
from functools import cache

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError

BLOCK = 16  # The length of a nonce, of a tag, and of each part of a text that the tag takes as one number.
OVERHEAD = 2 * BLOCK  # The bytes that the nonce and the tag add to a text.
TAG_RANGE = 1 << 128  # A tag is a number modulo this.
PRIME = (1 << 130) - 5  # Poly1305's modulus.
CLAMP = 0x0FFFFFFC0FFFFFFC0FFFFFFC0FFFFFFF  # The bits of the multiplier that Poly1305 uses.
COMPRESSED_FILE = b"\x02"  # The first byte of a file that is compressed with zstd.
FILE_BYTES_USUAL = 16 << 20  # This much room is tried for a compressed file that does not state its size.
FILE_BYTES_MAX = 1 << 30


class Key:
    """A repository's master key, which encrypts (`seal`) and decrypts (`open`) its data."""

    def __init__(self, master_key: bytes) -> None:
        """Load the keys of a repository. `master_key` is what `restic cat masterkey` prints."""
        parts = json.loads(master_key)
        self._text_key = algorithms.AES(base64.b64decode(parts["encrypt"]))
        nonce_key = algorithms.AES(base64.b64decode(parts["mac"]["k"]))
        self._nonce_cipher = Cipher(nonce_key, modes.ECB())  # noqa: S305 - Poly1305-AES encrypts a single block.
        self._multiplier = base64.b64decode(parts["mac"]["r"])

    def seal(self, plain: bytes) -> bytes:
        nonce = os.urandom(BLOCK)
        text = self._crypt(nonce, plain)
        return nonce + text + _as_bytes(self._checksum(text) + self._mask(nonce))

    def open(self, sealed: bytes) -> bytes | None:
        """Return the content, or None if the message is damaged."""
        if len(sealed) < OVERHEAD or self._difference(sealed):
            return None
        return self._crypt(sealed[:BLOCK], sealed[BLOCK:-BLOCK])

    def guesses(self, sealed: bytes) -> list[bytes]:
        """Return what a damaged message may have held. The caller must find out whether one of them is right.

        One is right if the damage is limited to the tag, to the nonce, or to a single byte of the text.
        """
        return [self._crypt(message[:BLOCK], message[BLOCK:-BLOCK]) for message in self._repaired_messages(sealed)]

    def original_of(self, sealed: bytes, file_id: str) -> bytes | None:
        """Return the content of a damaged file, whose ID is the SHA-256 of the undamaged message."""
        for message in self._repaired_messages(sealed):
            if hashlib.sha256(message).hexdigest() == file_id:
                return self.open(message)
        return None

    def _repaired_messages(self, sealed: bytes) -> list[bytes]:
        """Return the valid messages that differ from this one in one byte of the text, the tag, or the nonce."""
        if len(sealed) < OVERHEAD:
            return []
        nonce = sealed[:BLOCK]
        text = sealed[BLOCK:-BLOCK]
        tag = sealed[-BLOCK:]
        if corrected := self._corrected(text, self._difference(sealed)):
            return [nonce + corrected + tag]
        fitting_tag = _as_bytes(self._checksum(text) + self._mask(nonce))
        fitting_nonce = self._nonce_cipher.decryptor().update(_as_bytes(_as_number(tag) - self._checksum(text)))
        return [nonce + text + fitting_tag, fitting_nonce + text + tag]

    def _corrected(self, text: bytes, difference: int) -> bytes | None:
        """Find the one byte whose change explains the difference in the checksum, and take the change back.

        The checksum is the sum of all blocks, each times a power of the multiplier, modulo PRIME. The last block has
        the first power. So the difference, divided by the damaged block's power, is the change in that block.
        """
        inverse = pow(_as_number(self._multiplier) & CLAMP, -1, PRIME)
        changes = _changes_of_one_byte()
        for carry in range(-4, 4):  # The tag lacks the two highest bits of the sum.
            rest = difference + carry * TAG_RANGE
            for block_start in reversed(range(0, len(text), BLOCK)):
                rest = rest * inverse % PRIME
                if rest in changes:
                    place, change = changes[rest]
                    corrected = bytearray(text)
                    position = block_start + place
                    if position < len(text) and 0 <= text[position] - change < 256:
                        corrected[position] -= change
                        return bytes(corrected)
        return None

    def _difference(self, sealed: bytes) -> int:
        """Return the computed tag minus the stored one, which is 0 for an intact message."""
        tag = self._checksum(sealed[BLOCK:-BLOCK]) + self._mask(sealed[:BLOCK])
        return (tag - _as_number(sealed[-BLOCK:])) % TAG_RANGE

    def _checksum(self, text: bytes) -> int:
        return _as_number(Poly1305.generate_tag(self._multiplier + bytes(BLOCK), text))

    def _mask(self, nonce: bytes) -> int:
        return _as_number(self._nonce_cipher.encryptor().update(nonce))

    def _crypt(self, nonce: bytes, text: bytes) -> bytes:
        return Cipher(self._text_key, modes.CTR(nonce)).encryptor().update(text)


def _as_number(block: bytes) -> int:
    return int.from_bytes(block, "little")


def _as_bytes(number: int) -> bytes:
    return (number % TAG_RANGE).to_bytes(BLOCK, "little")


@cache
def _changes_of_one_byte() -> dict[int, tuple[int, int]]:
    """Map each amount by which one byte can change a block to the byte's place and its own change."""
    changes = {}
    for place in range(BLOCK):
        for change in (*range(-255, 0), *range(1, 256)):
            changes[change * 256**place % PRIME] = (place, change)
    return changes


@cache
def _zstd() -> ctypes.CDLL:
    try:
        library = ctypes.CDLL("libzstd.so.1")
    except OSError:
        raise RepositoryError("restic", "libzstd is not installed", "Install it: apt install libzstd1") from None
    library.ZSTD_decompress.argtypes = (ctypes.c_char_p, ctypes.c_size_t, ctypes.c_char_p, ctypes.c_size_t)
    library.ZSTD_decompress.restype = ctypes.c_ssize_t
    library.ZSTD_getFrameContentSize.argtypes = (ctypes.c_char_p, ctypes.c_size_t)
    library.ZSTD_getFrameContentSize.restype = ctypes.c_longlong  # This is negative if the size is not known.
    return library


def decompress(compressed: bytes, size_max: int) -> bytes | None:
    buffer = ctypes.create_string_buffer(size_max)
    size = _zstd().ZSTD_decompress(buffer, size_max, compressed, len(compressed))
    return None if size < 0 else ctypes.string_at(buffer, size)


def decompress_file(plain: bytes) -> bytes | None:
    """Return the JSON text of a snapshot or an index file."""
    if not plain.startswith(COMPRESSED_FILE):
        return plain
    compressed = plain[1:]
    size = _zstd().ZSTD_getFrameContentSize(compressed, len(compressed))
    return decompress(compressed, size if 0 < size <= FILE_BYTES_MAX else FILE_BYTES_USUAL)
