"""The protobuf classes for Envoy's v3 API.

The only distribution of the generated classes, ``xds-protos``, overwrites the files of
``opentelemetry-proto`` and ``googleapis-common-protos``. The classes are therefore built from
descriptors, in a private pool so that the process can also import the generated ones.

``docgen/xds_descriptors.py`` writes the descriptors. It lists the fields that the server can read
from a client, and the fields that hold encoded messages.
"""

from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from waypost.errors import Invalid

# The arguments for a message's constructor. A nested message can be a dictionary too.
Message = Mapping[str, Any]

TYPE_PREFIX: Final = "type.googleapis.com/"
ANY: Final = "google.protobuf.Any"


def _protobuf(module: str) -> Any:
    return import_module(f"google.protobuf.{module}")


def _load_classes() -> dict[str, Any]:
    well_known = "any", "duration", "empty", "struct", "wrappers"
    files = [_protobuf(f"{name}_pb2").DESCRIPTOR.serialized_pb for name in well_known]
    data = (Path(__file__).parent / "vendor/envoy.binpb").read_bytes()
    envoy = _protobuf("descriptor_pb2").FileDescriptorSet.FromString(data)
    files += [file.SerializeToString() for file in envoy.file]

    pool = _protobuf("descriptor_pool").DescriptorPool()
    messages = list[Any]()
    for file in files:
        messages.extend(pool.AddSerializedFile(file).message_types_by_name.values())
    # The loop also visits the types that it appends, so it finds those that are nested deeper.
    for message in messages:
        messages.extend(message.nested_types)

    build = _protobuf("message_factory").GetMessageClass
    return {message.full_name: build(message) for message in messages}


_CLASSES: Final = _load_classes()  # By full name.
_DecodeError: Final[Any] = _protobuf("message").DecodeError


def class_of(kind: str) -> Any:
    return _CLASSES[kind.removeprefix(TYPE_PREFIX)]


def encode(kind: str, fields: Message) -> bytes:
    """Encode a message. Maps are sorted, because a resource's version is a hash of its bytes."""
    encoded: bytes = class_of(kind)(**fields).SerializeToString(deterministic=True)
    return encoded


def parse(kind: str, data: bytes) -> Any:
    try:
        return class_of(kind).FromString(data)
    except _DecodeError:
        raise Invalid(f"The message ({len(data)} bytes) is not a valid {kind}.") from None


def pack(name: str, fields: Message) -> Any:
    return class_of(ANY)(type_url=TYPE_PREFIX + name, value=encode(name, fields))


def duration(seconds: float) -> Message:
    whole, nanos = divmod(round(seconds * 10**9), 10**9)
    return {"seconds": whole, "nanos": nanos}
