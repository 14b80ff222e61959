"""Assembles the callbacks of the HTTP/1.1 parser into parts, for requests and for responses.

A *head* is the first line and the headers of a message. A *part* is the piece of a message that one
read has delivered (see ``stream.Part``). *Hop-by-hop* headers describe one connection and are not
forwarded. All other headers are *end-to-end*.
"""

from collections.abc import Sequence
from typing import Final, Generic, TypeVar

from waypost._net.http.stream import FIELDS_MAX, HEAD_BYTES_MAX, Head, Header, Part, without

_PER_HOP: Final = frozenset((
    b"connection", b"keep-alive", b"proxy-authorization", b"proxy-connection", b"te",
    b"transfer-encoding", b"upgrade", b"host",
))  # fmt: skip
"""The hop-by-hop headers and ``Host``, which become attributes of a head or are dropped."""
_H = TypeVar("_H", bound=Head)


class PartCollector(Generic[_H]):
    """Collects the headers and bodies that ``httptools`` reports, and turns them into parts.

    ``on_header`` collects headers until the reader builds a head from them and calls ``begin``.
    ``on_body`` then collects data until ``on_message_complete``. Headers that arrive after
    ``begin`` are trailers. After each read, ``take_parts`` returns what has been collected.

    Attributes:
        headers: The end-to-end headers so far, in their original order and case.
        by_name: The values of ``headers``, by lowercase name.
        per_hop: The values of the headers in ``_PER_HOP``, by lowercase name.
        is_in_body: Whether a message has begun and not ended. Otherwise, data is discarded.
    """

    def __init__(self, fields_max: float = FIELDS_MAX) -> None:
        self._fields_max = fields_max
        self.headers: list[Header] = []
        self.by_name: dict[bytes, bytes] = {}
        self.per_hop: dict[bytes, bytes] = {}
        self.is_in_body = False
        self._head: _H | None = None
        """The head of the current message, until it is put into a part."""
        self._chunks: list[bytes] = []
        """The data since the latest part. The list is never replaced, because of ``on_body``."""
        self.on_body = self._chunks.append
        """llhttp calls this for each chunk, so a method in Python would slow down small chunks."""
        self._parts: list[Part[_H]] = []
        self._bytes_since_part = 0
        """The total size of the reads since the latest one that produced a part."""
        self.field_count = 0
        """The number of headers or trailers so far, including the hop-by-hop ones."""
        self.repeats: dict[bytes, list[bytes]] = {}
        """The further values of repeated names, until ``join_repeats``."""

    def on_header(self, name: bytes, value: bytes) -> None:
        key = name.lower()
        value = value.rstrip()
        if key in _PER_HOP:
            index = self.per_hop
        else:
            index = self.by_name
            self.headers.append((name, value))

        if key in index:
            self.repeats.setdefault(key, []).append(value)
        else:
            index[key] = value

        self.field_count += 1
        if self.field_count > self._fields_max:
            raise ValueError(f"it has more than {FIELDS_MAX:,} headers")

    def join_repeats(self) -> None:
        """Append the values in ``repeats`` to the first value of their name, with commas.

        This happens once per head, because joining after each header would take quadratic time.
        """
        for key, values in self.repeats.items():
            index = self.per_hop if key in _PER_HOP else self.by_name
            index[key] = b",".join((index[key], *values))
        self.repeats = {}

    def forget_headers(self) -> None:
        """Discard the headers or trailers that have been collected."""
        self.headers = []
        self.by_name = {}
        self.per_hop = {}
        self.repeats = {}
        self.field_count = 0

    def begin(self, head: _H) -> None:
        """Start a message with a head that the caller has built from the headers so far.

        The headers that ``Connection`` names are hop-by-hop, so they are removed from the head.
        """
        options = self.per_hop.get(b"connection")
        if options and options != b"keep-alive":
            names = {option.strip() for option in options.lower().split(b",")}
            # Without its length, a body would be read as the next message.
            names.discard(b"content-length")
            head.headers = without(head.headers, names)

        self._head = head
        self.is_in_body = True
        if self._chunks:  # The body of a message that was rejected, or that may not have one.
            self._chunks.clear()

        # The head now owns the collected headers. Start again, to collect the trailers.
        self.headers = []
        self.by_name = {}
        self.per_hop = {}
        self.field_count = 0

    def on_message_complete(self) -> None:
        if self.is_in_body:
            trailers: Sequence[Header] = ()
            if self.headers or self.per_hop:
                trailers = without(self.headers, (b"content-length",))
                self.forget_headers()
            is_last = True
            self._parts.append(Part(self._head, b"".join(self._chunks), is_last, trailers))
            self._head = None
            self._chunks.clear()
            self.is_in_body = False

    def end_part(self) -> None:
        """Make a part of the head and the data of a message that continues."""
        self._parts.append(Part(self._head, b"".join(self._chunks)))
        self._head = None
        self._chunks.clear()

    def take_parts(self, size: int) -> list[Part[_H]]:
        """Return the parts from a read of this many bytes."""
        if self._chunks and not self.is_in_body:
            self._chunks.clear()
        if self._head is not None or self._chunks:
            self.end_part()
        parts = self._parts
        self._parts = []
        self._bytes_since_part = 0 if parts else self._bytes_since_part + size
        return parts

    @property
    def has_long_head(self) -> bool:
        """Whether the unfinished head, chunk header or trailers exceed the limit."""
        return self._bytes_since_part > HEAD_BYTES_MAX

    @property
    def is_chunked(self) -> bool:
        """Whether chunks alone delimit the body. The message must have ``Transfer-Encoding``."""
        coding = self.per_hop[b"transfer-encoding"]
        return coding.lower() == b"chunked" and b"content-length" not in self.by_name

    @property
    def announces_body(self) -> bool:
        """Whether the headers so far say that a body follows, other than one of length 0."""
        length = self.by_name.get(b"content-length", b"0")
        return length != b"0" or b"transfer-encoding" in self.per_hop
