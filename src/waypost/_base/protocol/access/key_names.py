"""The full names of keys, lock sessions and events: ``NAMESPACE/NAME``, or ``/NAME`` without one.

Commands and the catalog use only full names. An API adds the client's namespace to every name that
it receives, even to an empty prefix, so no name or prefix can refer to another namespace.
"""

import re
from typing import Final

from waypost.errors import Invalid
from waypost.model import validate_namespace
from waypost.model._limits import KEY_BYTES_MAX

# Control characters, and the surrogates that stand for undecodable bytes.
_UNPRINTABLE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


def validate_key_name(full: str, *, is_prefix: bool = False) -> str:
    """Return the namespace of a native client's key or prefix, or raise ``Invalid``."""
    namespace, _, name = full.partition("/")
    if namespace and namespace != validate_namespace(namespace):
        raise Invalid("The namespace of a key must be in lowercase.", field="key")

    if not name and not is_prefix:
        problem = "is empty. Use a name such as 'shop/limit'."
    elif _UNPRINTABLE.search(name):
        problem = "has a control character or is not valid UTF-8. Use printable text."
    elif len(name.encode()) > KEY_BYTES_MAX:
        problem = f"has {len(name.encode())} bytes, but the limit is {KEY_BYTES_MAX}. Shorten it."
    elif name.startswith("/"):
        # Consul's API drops that slash, so it could not show the key.
        problem = "starts with a slash. Remove it, as in 'shop/limit'."
    else:
        return namespace
    raise Invalid(f"The name of the key {problem}", field="key")


def full_key(name: str, namespace: str) -> str:
    """Return the full form of a client's name or prefix."""
    return f"{namespace}/{name}"


def short_key(full: str) -> str:
    """Return a full name without its namespace. The empty string is unchanged."""
    return full.partition("/")[2]


def quoted_key(full: str) -> str:
    """Describe a full name for an error message."""
    namespace, _, name = full[:200].partition("/")
    return f"{name!r} in the namespace {namespace!r}" if namespace else repr(name)
