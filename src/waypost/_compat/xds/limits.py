"""Limit the size of an xDS request, and the number and length of the names in a subscription."""

from collections.abc import Collection
from typing import Final

from waypost.errors import Invalid, Overloaded
from waypost.model._limits import STRING_CHARS_MAX

# The maximum number of resource names per subscription. The limit bounds the memory that one client
# can use. A client that needs more resources can use a wildcard subscription.
NAMES_MAX: Final = 50_000

_NAME_BYTES: Final = 128  # The approximate memory overhead of one subscribed name.

# The maximum size of an xDS request, which is parsed in one step. The limit leaves room for a
# client that reconnects with the versions of 20,000 long resource names.
XDS_REQUEST_BYTES_MAX: Final = 2 << 20


def size_of(names: Collection[str]) -> int:
    """Return the approximate memory that subscribed names use, in bytes.

    The text of each name counts twice, because its resource also contains the name.
    """
    return _NAME_BYTES * len(names) + 2 * len("".join(names).encode())


def validate_name(name: str) -> None:
    """Raise ``Invalid`` if a resource name is too long."""
    if len(name) > STRING_CHARS_MAX:
        raise Invalid(
            f"A resource name has {len(name)} characters, but the limit is {STRING_CHARS_MAX}. "
            "Use the name of a service.",
            field="resource_names",
        )


def validate_count(count: int) -> None:
    """Raise ``Overloaded`` if a request or a subscription has too many names."""
    if count > NAMES_MAX:
        raise Overloaded(
            f"The stream names {count} resources, but the limit is {NAMES_MAX}. Subscribe to "
            "fewer resources, or use a wildcard."
        )
