"""Declaring the cluster version of a struct, a field or a value."""

from typing import Annotated, ClassVar, Literal

import msgspec
import pytest

from waypost._base.protocol.versioned import (
    as_of,
    encode_as_of,
    encoded_size,
    require_version,
    since,
)
from waypost.errors import Rejected


class OldPlace(msgspec.Struct, frozen=True):
    host: str
    kind: str = "a"
    limit: int = 1


class OldPut(msgspec.Struct, frozen=True, array_like=True, tag=7):
    places: dict[str, tuple[OldPlace, ...]]


class Place(msgspec.Struct, frozen=True):
    host: str
    kind: Literal["a"] | Annotated[Literal["b"], since(2)] = "a"
    limit: int | Annotated[None, since(2)] = 1
    ports: Annotated[dict[str, int], since(2)] = {}


class Put(msgspec.Struct, frozen=True, array_like=True, tag=7):
    places: dict[str, tuple[Place, ...]]
    why: Annotated[str, since(2)] = ""
    after: Annotated[int | None, since(3)] = None


class Pause(msgspec.Struct, frozen=True, array_like=True, tag=8):
    SINCE_VERSION: ClassVar[int] = 2


def put(place: Place, why: str = "", after: int | None = None) -> Put:
    return Put({"api": (place,)}, why, after)


OLD = OldPut({"api": (OldPlace("m1"),)})
PLAIN = put(Place("m1"))
FULL = put(Place("m1", ports={"http": 80}), "why", 5)


@pytest.mark.parametrize(
    ("command", "needed"),
    [
        (Pause(), 2),
        (put(Place("m1"), why="repair"), 2),
        (put(Place("m1"), after=0), 3),
        (put(Place("m1", ports={"http": 80})), 2),
        (put(Place("m1", kind="b")), 2),
        (put(Place("m1", limit=None)), 2),
    ],
)
def test_new_struct_field_or_value_needs_its_version(command: object, needed: int) -> None:
    require_version([PLAIN, command], needed)

    with pytest.raises(Rejected, match=f"needs cluster version {needed}.*waypost cluster upgrade"):
        require_version([PLAIN, command], needed - 1)


def test_unused_fields_need_no_version() -> None:
    require_version([PLAIN, put(Place("b"))], 1)
    assert as_of([PLAIN, OLD], 1) == [PLAIN, OLD]


def test_later_fields_can_be_left_out() -> None:
    assert as_of(FULL, 1) == PLAIN
    assert as_of(FULL, 2) == put(Place("m1", ports={"http": 80}), "why")
    assert as_of(FULL, 3) == FULL


def test_encoding_equals_that_of_the_older_build() -> None:
    with_raw_part = msgspec.structs.replace(
        FULL, places=msgspec.Raw(msgspec.msgpack.encode(FULL.places))
    )

    assert encode_as_of(FULL, 1) == msgspec.msgpack.encode(OLD)
    assert encode_as_of(with_raw_part, 1) == msgspec.msgpack.encode(OLD)
    assert encode_as_of(FULL, 3) == msgspec.msgpack.encode(FULL)


def test_only_fields_in_use_count_toward_the_size() -> None:
    assert encoded_size(("key", PLAIN)) == len(msgspec.msgpack.encode(("key", OLD)))
    assert encoded_size(FULL) == len(msgspec.msgpack.encode(FULL))
