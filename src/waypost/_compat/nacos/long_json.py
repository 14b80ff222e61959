"""Encode a JSON response that contains one long array, without copying the array in one step."""

import msgspec

from waypost._server.runtime.chunking import json_array


class LongArray:
    """The encoded items of a JSON array that may be too long to copy in one step."""

    def __init__(self, items: list[bytes]) -> None:
        self.items = items


async def encode_in_chunks(result: object) -> list[bytes]:
    """Return the JSON of a result in chunks. The result may contain one ``LongArray``."""
    items: list[bytes] = []

    def leave_gap(array: LongArray) -> msgspec.Raw:
        items.extend(array.items)
        return msgspec.Raw(b"[\0]")  # JSON never contains this byte unescaped.

    # Encode the result with a null byte in place of the array's items, and split it there.
    start, gap, end = msgspec.json.encode(result, enc_hook=leave_gap).partition(b"\0")
    return await json_array(items, start, end) if gap else [start]
