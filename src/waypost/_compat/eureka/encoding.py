"""Encode the bodies of Eureka responses in JSON or XML, and compress them.

A full response is an ``applications`` element. It contains one ``application`` per service, which
contains one ``instance`` per instance. Each level is assembled from the bytes of the level below,
so that those bytes can be cached. Large results are lists of chunks, to avoid copying them at once.
"""

import asyncio
import zlib
from collections import Counter
from itertools import chain
from typing import Final, Literal

import msgspec

from waypost._compat.eureka.bodies import Action, InstanceInfo, Status, fields_of
from waypost._compat.eureka.xml import element
from waypost._server.runtime.chunking import cooperatively, joined, json_array, list_cooperatively
from waypost.model import Revision

Form = Literal["json", "xml"]

GZIP: Final = 31
"""The ``wbits`` value that selects the gzip format in zlib."""
_GZIP_BYTES_MIN: Final = 1_024
"""The minimum size of a response body that is compressed.

Compression runs in a worker thread. For smaller bodies, the overhead outweighs the benefit.
"""

_encode_json = msgspec.json.Encoder().encode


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
    return await asyncio.to_thread(_gzip, body)


def is_worth_compressing(body: list[bytes]) -> bool:
    return sum(map(len, body)) >= _GZIP_BYTES_MIN


def _gzip(body: list[bytes]) -> list[bytes]:
    compressor = zlib.compressobj(zlib.Z_BEST_SPEED, wbits=GZIP)
    return [*map(compressor.compress, joined(body)), compressor.flush()]
