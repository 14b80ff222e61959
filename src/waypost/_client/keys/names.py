"""Validate the names of keys that a program passes, and complete them for a connection."""

from waypost._base.protocol.access.key_names import full_key, validate_key_name
from waypost._client.link.connection import NodeConnection
from waypost.errors import Invalid, Rejected


def validate_name(name: object, *, is_prefix: bool = False) -> None:
    """Raise ``Invalid`` unless the argument can be the name of a key, or a prefix of names."""
    if not isinstance(name, str):
        raise Invalid(
            f"The name of a key must be a string, not {type(name).__name__}. Pass a name such as "
            "'shop/limit'.",
            field="key",
        )
    validate_key_name(full_key(name, ""), is_prefix=is_prefix)


def require_keys(connection: NodeConnection) -> None:
    """Raise ``Rejected`` if the node would not understand a request about keys or locks."""
    if not connection.welcome.has_keys:
        raise Rejected(
            f"Keys and locks need cluster version 4, which node {connection.welcome.node} does "
            "not support. Upgrade all nodes, then run 'waypost cluster upgrade'."
        )
