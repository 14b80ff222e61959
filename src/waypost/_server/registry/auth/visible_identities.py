"""Decide which identities a principal may see by name, such as a service's callers and authors.

An identity belongs to the namespace of its grants. A caller or an author from another namespace
appears as ``HIDDEN``, unless the principal may see that namespace or a service that it registers.
"""

from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.access.credentials import WITHOUT_TOKEN
from waypost._base.protocol.access.identities import ANY_NAMESPACE, OPERATOR, Grants, Identity
from waypost._server.catalog.access.grants import may_see, may_see_namespace
from waypost._server.catalog.tables.identities import IdentityTable
from waypost.model import namespace_of

HIDDEN: Final = "?"  # The text in place of a name that the principal may not see.


class VisibleIdentities:
    """The identities that one identity, the reader, may see."""

    def __init__(self, table: IdentityTable, reader: Identity) -> None:
        self._table = table
        self._reader = reader
        self._shows_all = reader.grants.admin or may_see(reader.grants, "")

    def shows(self, name: str) -> bool:
        """Return True if the reader may see a name. The empty name stands for the registry."""
        if self._shows_all or name in ("", OPERATOR, self._reader.name) or name in WITHOUT_TOKEN:
            return True

        identity = self._table.by_name.get(name)
        if identity is None:  # It was revoked, so its namespace is unknown.
            return not self._table.has_namespaces

        own = self._reader.grants
        other = identity.grants
        return (
            other.namespace == own.namespace
            or (other.admin and not other.namespace)  # It works for all namespaces.
            or may_see_namespace(own, other.namespace)
            or any(
                namespace_of(service) == other.namespace and may_see(own, service)
                for service in other.register
            )
        )

    def name_of(self, name: str) -> str:
        """Return a name, or ``HIDDEN`` if the reader may not see it."""
        return name if self.shows(name) else HIDDEN

    def grants_of(self, grants: Grants) -> Grants:
        """Return grants with ``HIDDEN`` for the names that the reader may not see."""
        if self._shows_all:
            return grants

        def shown(patterns: tuple[str, ...]) -> tuple[str, ...]:
            return tuple(each if self._shows_pattern(each) else HIDDEN for each in patterns)

        is_visible = self._shows_pattern(f"{grants.namespace}/*")
        return replace(
            grants,
            register=shown(grants.register),
            resolve=shown(grants.resolve),
            operate=shown(grants.operate),
            calls=shown(grants.calls),
            keys=grants.keys if is_visible else (HIDDEN,) * len(grants.keys),
            keys_read=grants.keys_read if is_visible else (HIDDEN,) * len(grants.keys_read),
            deploy=tuple(map(self.name_of, grants.deploy)),
            namespace=grants.namespace if is_visible else HIDDEN,
        )

    def _shows_pattern(self, pattern: str) -> bool:
        own = self._reader.grants
        return (
            pattern == "*"
            or pattern.startswith(ANY_NAMESPACE)
            or namespace_of(pattern) == own.namespace
            or may_see(own, pattern)
        )
