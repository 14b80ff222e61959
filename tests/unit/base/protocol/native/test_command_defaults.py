"""The node that receives a native write applies the client's commands without decoding them again.

A field that the client omitted must therefore have the value that the other nodes decode.
"""

from collections.abc import Iterator
from typing import Any, get_args

import msgspec

from waypost._base.protocol.native.commands import ClientCommand


def structs_in(annotation: Any) -> Iterator[type[msgspec.Struct]]:
    if isinstance(annotation, type) and issubclass(annotation, msgspec.Struct):
        yield annotation
        for field in msgspec.structs.fields(annotation):
            yield from structs_in(field.type)
    for argument in get_args(annotation):
        yield from structs_in(argument)


def test_defaults_have_the_types_that_a_decoder_returns() -> None:
    defaults = [
        (field, field.default)
        for struct in set(structs_in(ClientCommand))
        for field in msgspec.structs.fields(struct)
        if field.default is not msgspec.NODEFAULT
    ]

    assert len(defaults) > 20
    for field, default in defaults:
        decoded = msgspec.msgpack.decode(msgspec.msgpack.encode(default), type=field.type)
        assert repr(decoded) == repr(default), field.name
