"""Serialize the whole catalog to a snapshot, and load it again.

A snapshot is a stream of frames, each ``length (u32 big-endian), checksum (u32 big-endian),
payload``. The checksum is the CRC-32 of the payload, seeded with the checksum of the previous
frame, so missing, repeated and reordered frames are detected as well as damaged ones. The stream
is handed over in chunks of bytes, whose boundaries have no meaning.

The package ``snapshots`` defines, produces and reads the payloads.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from hashlib import blake2b
from typing import Final
from zlib import crc32

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.protocol.versioned import encode_as_of
from waypost._base.protocol.versions import NEWEST
from waypost._server.catalog.history import CHANGES_MAX
from waypost._server.catalog.snapshots.frames import MAGIC, FormatPrefix, Frame, damaged
from waypost._server.catalog.snapshots.loader import SnapshotLoader
from waypost._server.catalog.snapshots.writer import capture_frames
from waypost._server.catalog.state import Catalog
from waypost.errors import unsupported_format

# The version of the snapshot format. Lower numbers belong to builds that were never released.
FORMAT: Final = 11

# The target size of a snapshot chunk. A chunk of this size takes at most two milliseconds to
# encode.
CHUNK_BYTES: Final = 128 * 1024

# At this size, a chunk is split even in the middle of a frame. Snapshot files and peer messages
# limit the size of a chunk, and a single row, such as the saved outcome of a transaction, can
# exceed those limits.
_CHUNK_BYTES_MAX: Final = 4 << 20

# The maximum size of a frame. A frame holds at most one large row, and no row reaches half of this
# size. A larger frame therefore indicates corruption.
FRAME_BYTES_MAX: Final = 256 * 1024 * 1024

_HEADER_BYTES: Final = 8


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Frame)
_format_decoder = msgspec.msgpack.Decoder(FormatPrefix)


def dump(catalog: Catalog, *, chunk_bytes: int = CHUNK_BYTES) -> Iterator[bytes]:
    """Serialize the catalog's current state as an iterator of chunks.

    The catalog may be modified during the iteration without affecting the result. A caller that
    stops early should close or discard the iterator.
    """
    chunks = _dump(catalog, chunk_bytes, with_history=True)
    # Advance the generator to its first yield. This captures the catalog's state now, and ensures
    # that closing the generator runs its ``finally`` block.
    next(chunks)
    return chunks


def digest(catalog: Catalog) -> bytes:
    """Return a 16-byte hash of the catalog's state, for comparing replicas.

    The hash excludes the change history, which does not affect the outcome of any command.
    """
    state = blake2b(digest_size=16)
    for chunk in _dump(catalog, CHUNK_BYTES, with_history=False):
        state.update(chunk)
    return state.digest()


def load(chunks: Iterable[bytes], *, changes_max: int = CHANGES_MAX) -> Catalog:
    """Rebuild a catalog from the output of ``dump``. The chunk boundaries do not matter.

    Raises:
        CorruptData: The data is incomplete or damaged, or has another format.
    """
    loader = SnapshotLoader(changes_max)
    for frame in _read_frames(chunks):
        loader.take(frame)
    return loader.finish()


def _dump(catalog: Catalog, chunk_bytes: int, *, with_history: bool) -> Iterator[bytes]:
    """Yield b"" once the state has been captured, and then the chunks of the snapshot."""
    services, sessions = catalog.capture()
    # Members compare the hashes of their snapshots when they move the log to etcd, so all builds
    # must produce the same bytes for one cluster version.
    encode: Callable[[Frame], bytes] = _encoder.encode
    if catalog.version < NEWEST:
        encode = partial(encode_as_of, version=catalog.version)

    try:
        payloads = capture_frames(
            catalog, services, sessions, format_version=FORMAT, with_history=with_history
        )
        yield b""

        parts: list[bytes] = []
        size = 0
        checksum = 0
        for payload in payloads:
            data = encode(payload)
            checksum = crc32(data, checksum)
            parts += (len(data).to_bytes(4, "big"), checksum.to_bytes(4, "big"), data)
            size += len(data) + _HEADER_BYTES

            if size >= chunk_bytes:
                chunk = b"".join(parts)
                for start in range(0, size, _CHUNK_BYTES_MAX):
                    yield chunk[start : start + _CHUNK_BYTES_MAX]
                parts.clear()
                size = 0

        if parts:
            yield b"".join(parts)
    finally:
        catalog.release(services, sessions)


def _read_frames(chunks: Iterable[bytes]) -> Iterator[Frame]:
    """Split a stream of chunks into frames, verify their checksums, and decode them."""
    checksum = 0
    number = 0
    rest = bytearray()  # The start of a frame whose end has not arrived yet.
    needed = 0  # The total size of that frame, or 0 if it is unknown.
    for chunk in chunks:
        # Collect the chunks of a large frame first, so that each byte is copied only a few times.
        if len(rest) + len(chunk) < needed:
            rest += chunk
            continue

        data = memoryview(rest + chunk if rest else chunk)
        start = 0
        needed = 0
        while len(data) - start >= _HEADER_BYTES:
            size = int.from_bytes(data[start : start + 4], "big")
            if size > FRAME_BYTES_MAX:
                raise damaged(
                    f"frame {number} declares {size} bytes, but the limit is {FRAME_BYTES_MAX}"
                )

            end = start + _HEADER_BYTES + size
            if end > len(data):
                needed = end - start
                break

            payload = data[start + _HEADER_BYTES : end]
            checksum = crc32(payload, checksum)
            if checksum != int.from_bytes(data[start + 4 : start + 8], "big"):
                raise damaged(f"the checksum of frame {number} does not match")

            yield _decode_frame(number, payload)
            start = end
            number += 1

        rest = bytearray(data[start:])
    if rest:
        raise damaged(f"it is truncated in frame {number}")


def _decode_frame(number: int, payload: memoryview) -> Frame:
    try:
        if number == 0:
            _require_format(payload)
        decoded: Frame = _decoder.decode(payload)
    except UNDECODABLE as error:
        raise damaged(f"frame {number} cannot be decoded ({error})") from error
    return decoded


def _require_format(first_frame: memoryview) -> None:
    try:
        head = _format_decoder.decode(first_frame)
    except msgspec.ValidationError:
        raise damaged("its header is missing") from None
    if head.magic != MAGIC:
        raise damaged(f"it starts with {head.magic!r} instead of {MAGIC!r}")
    if head.format != FORMAT:
        raise unsupported_format("The snapshot", head.format, FORMAT)
