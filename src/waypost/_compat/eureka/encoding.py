"""Decode and encode the bodies of Eureka's messages, which are JSON or XML and may be compressed.

A full response is an ``applications`` element. It contains one ``application`` per service, which
contains one ``instance`` per instance. Each level is assembled from the bytes of the level below,
so that those bytes can be cached. Large results are lists of chunks, to avoid copying them at once.
"""

import asyncio
import zlib
from collections import Counter
from itertools import chain
from typing import Any, Final, Literal

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.protocol.field_limits import validate_json_size
from waypost._compat.eureka.bodies import Action, InstanceInfo, Status, fields_of, read_info
from waypost._compat.eureka.xml import element, parse
from waypost._server.api.http_server.errors import BodyTooLarge
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.validation import read_body
from waypost._server.runtime.chunking import cooperatively, joined, json_array, list_cooperatively
from waypost.errors import Invalid
from waypost.model import Revision

Form = Literal["json", "xml"]

GZIP: Final = 31  # The `wbits` value that selects the gzip format in zlib.

# The minimum size of a response body that is compressed. Compression runs in a worker thread. For
# smaller bodies, the overhead outweighs the benefit.
_GZIP_BYTES_MIN: Final = 1_024

_encode_json = msgspec.json.Encoder().encode

# The size limit for a Eureka registration, whose XML is slow to parse. Real registrations have
# about 2 KiB, and the largest allowed metadata adds less than 50 KiB.
EUREKA_BODY_BYTES_MAX: Final = 128 << 10


def encode_instance(info: InstanceInfo, form: Form) -> bytes:
    fields = fields_of(info)
    return element("instance", fields).encode() if form == "xml" else _encode_json(fields)


def with_action(instance: bytes, action: Action, form: Form) -> bytes:
    """Add the ``actionType`` field that a delta requires to an encoded instance."""
    if form == "xml":
        unclosed = instance.removesuffix(b"</instance>")
        return b"%b<actionType>%b</actionType></instance>" % (unclosed, action.encode())
    return b'%b,"actionType":"%b"}' % (instance.removesuffix(b"}"), action.encode())


async def encode_application(app: str, instances: list[bytes], form: Form) -> list[bytes]:
    """Wrap encoded instances in an ``application`` element, and return it as chunks."""
    if form == "xml":
        parts = [b"<application>", element("name", app).encode(), *instances, b"</application>"]
        return await list_cooperatively(joined(parts))
    return await json_array(instances, b'{"name":%b,"instance":[' % _encode_json(app), b"]}")


async def encode_applications(
    revision: Revision, counts: Counter[Status], parts: list[list[bytes]], form: Form
) -> list[bytes]:
    """Wrap encoded applications in an ``applications`` element and return the body as chunks.

    ``counts`` maps each status to its number of instances and is used to compute Eureka's hash
    code. The counts must cover the whole registry, even for a delta response.
    """
    code = hash_code(counts).encode()
    if form == "xml":
        head = b"<versions__delta>%d</versions__delta><apps__hashcode>%b</apps__hashcode>"
        return [b"<applications>", head % (revision, code), *chain(*parts), b"</applications>"]

    head = b'"versions__delta":"%d","apps__hashcode":"%b"' % (revision, code)
    body = [b'{"applications":{%b,"application":[' % head]
    async for number, part in cooperatively(enumerate(parts)):
        if number > 0:
            body.append(b",")
        body += part
    body.append(b"]}}")
    return body


def hash_code(counts: Counter[Status]) -> str:
    """Return Eureka's hash code, which lists the count of each status in alphabetical order.

    For example, the hash code of one instance that is down and five that are up is "DOWN_1_UP_5_".
    """
    return "".join(f"{status}_{counts[status]}_" for status in sorted(counts) if counts[status])


async def compress(body: list[bytes]) -> list[bytes]:
    """Compress a response body with gzip in a worker thread."""

    def gzip() -> list[bytes]:
        compressor = zlib.compressobj(zlib.Z_BEST_SPEED, wbits=GZIP)
        return [*map(compressor.compress, joined(body)), compressor.flush()]

    return await asyncio.to_thread(gzip)


def is_worth_compressing(body: list[bytes]) -> bool:
    return sum(map(len, body)) >= _GZIP_BYTES_MIN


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

    validate_json_size(body)
    try:
        return read_info(msgspec.json.decode(body, type=_Posted).instance)
    except UNDECODABLE as error:
        raise Invalid(
            f'The body must have the form {{"instance": {{...}}}}: {str(error)[:200]}', field="body"
        ) from None
