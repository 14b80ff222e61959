"""Read the instance in a registration request, which is JSON or XML and may be compressed."""

import zlib
from typing import Any, Final

import msgspec

from waypost._compat.eureka.bodies import InstanceInfo, read_info
from waypost._compat.eureka.encoding import GZIP
from waypost._compat.eureka.xml import parse
from waypost._decoding import UNDECODABLE
from waypost._server.api.http_server.errors import BodyTooLarge
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.validation import read_body
from waypost.errors import Invalid

EUREKA_BODY_BYTES_MAX: Final = 128 << 10
"""The size limit for a Eureka registration, whose XML is slow to parse.

Real registrations have about 2 KiB, and the largest allowed metadata adds less than 50 KiB.
"""


class _Posted(msgspec.Struct, frozen=True, gc=False):
    instance: dict[str, Any]


async def read_posted_instance(request: Request) -> InstanceInfo:
    """Read and parse the request's body, or raise ``Invalid`` or ``BodyTooLarge``."""
    return _parse_instance(request, await _read_decompressed(request))


async def _read_decompressed(request: Request) -> bytes:
    body = await read_body(request, EUREKA_BODY_BYTES_MAX)
    encoding = request.headers.get("content-encoding", "identity").lower()
    if encoding == "identity":
        return body

    if encoding != "gzip":
        raise Invalid(
            f"Content-Encoding {encoding[:40]!r} is not supported. Use gzip or send the body "
            "uncompressed.",
            field="content-encoding",
        )

    unpacker = zlib.decompressobj(GZIP)
    try:
        body = unpacker.decompress(body, EUREKA_BODY_BYTES_MAX)
    except zlib.error as error:
        raise Invalid(f"The body is not valid gzip: {error}", field="body") from None

    if unpacker.unconsumed_tail:
        raise BodyTooLarge(
            f"The decompressed body exceeds the limit of {EUREKA_BODY_BYTES_MAX} bytes.",
            field="body",
        )
    if not unpacker.eof:
        raise Invalid("The gzip body is truncated.", field="body")
    return body


def _parse_instance(request: Request, body: bytes) -> InstanceInfo:
    if not body.strip():
        raise Invalid("The body is empty. Send an instance as JSON or XML.", field="body")

    is_declared_xml = "xml" in request.headers.get("content-type", "").lower()
    if is_declared_xml or body.lstrip().startswith(b"<"):
        root, fields = parse(body)
        if root != "instance":
            raise Invalid(f"The root element must be <instance>, not <{root[:80]}>.", field="body")
        return read_info(fields)

    try:
        return read_info(msgspec.json.decode(body, type=_Posted).instance)
    except UNDECODABLE as error:
        raise Invalid(
            f'The body must have the form {{"instance": {{...}}}}: {str(error)[:200]}', field="body"
        ) from None
