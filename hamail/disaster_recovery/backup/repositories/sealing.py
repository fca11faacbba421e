"""Decrypts and decompresses restic's data.

A sealed message is a nonce, a text encrypted with AES-CTR, and a Poly1305-AES authentication tag.
"""

import base64
import ctypes
import json
from functools import cache

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError

BLOCK = 16  # The length of a nonce, and of a tag.
OVERHEAD = 2 * BLOCK  # The bytes that the nonce and the tag add to a text.
COMPRESSED_FILE = b"\x02"  # The first byte of a file that is compressed with zstd.
FILE_BYTES_USUAL = 16 << 20  # This much room is tried for a compressed file that does not state its size.
FILE_BYTES_MAX = 1 << 30


class Key:
    """A repository's master key, which decrypts its data."""

    def __init__(self, master_key: bytes) -> None:
        """Load the keys of a repository. `master_key` is what `restic cat masterkey` prints."""
        parts = json.loads(master_key)
        self._text_key = algorithms.AES(base64.b64decode(parts["encrypt"]))
        nonce_key = algorithms.AES(base64.b64decode(parts["mac"]["k"]))
        self._nonce_cipher = Cipher(nonce_key, modes.ECB())  # noqa: S305 - Poly1305-AES encrypts a single block.
        self._multiplier = base64.b64decode(parts["mac"]["r"])

    def open(self, sealed: bytes) -> bytes | None:
        """Return the content, or None if the message is damaged."""
        if len(sealed) < OVERHEAD:
            return None
        nonce = sealed[:BLOCK]
        text = sealed[BLOCK:-BLOCK]
        one_time_key = self._multiplier + self._nonce_cipher.encryptor().update(nonce)
        if Poly1305.generate_tag(one_time_key, text) != sealed[-BLOCK:]:
            return None
        return Cipher(self._text_key, modes.CTR(nonce)).decryptor().update(text)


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
