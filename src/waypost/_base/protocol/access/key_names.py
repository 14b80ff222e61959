"""The full names of keys, lock sessions and events: ``NAMESPACE/NAME``, or ``/NAME`` without one.

Commands and the catalog use only full names. An API adds the client's namespace to every name that
it receives, even to an empty prefix, so no name or prefix can refer to another namespace.
"""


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
