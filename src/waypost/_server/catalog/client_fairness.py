"""Choose the entries that a full table of ``deduplication`` evicts.

Each entry belongs to a client. A client belongs to an identity, and an identity to a *tenant*,
which is a group of identities that share their limits (see the module ``tenants``).

Normally the oldest entries are evicted. If one tenant dominates the table, however, that tenant
loses its own entries, so that it cannot push out those of other tenants.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Final, TypeVar

from waypost._server.tenants import tenant_of

_DOMINANT_SHARE: Final = 8
"""A tenant or identity *dominates* a table if it has the most entries, and more than 1/8 of all."""
_FORGOTTEN_SHARE: Final = 64
"""When a table is full, the oldest 1/64 of its entries are evicted together.

Finding the first item of a dict requires skipping all slots deleted before it, so evicting one
entry at a time would be slow.
"""
_Key = TypeVar("_Key")


def identity_of_client(client: str) -> str:
    """Return the identity in a client id of the form "IDENTITY/ID", or "" if there is none."""
    identity, slash, _ = client.partition("/")
    return identity if slash else ""


def _keys_to_evict(
    table: dict[_Key, Any], usage: Counter[str], identity_of: Callable[[_Key], str]
) -> list[_Key]:
    """Return the oldest keys of a full table. ``usage`` has each identity's part of the table.

    If a tenant dominates the table, return only its keys. If one identity dominates that tenant's
    part, return only the keys of that identity.
    """
    by_tenant = Counter[str]()
    for identity, size in usage.items():
        by_tenant[tenant_of(identity)] += size

    keys: Iterable[_Key] = table
    tenant = _dominant(by_tenant)
    if tenant is not None:
        of_tenant = Counter(
            {name: size for name, size in usage.items() if tenant_of(name) == tenant}
        )
        dominant_identity = _dominant(of_tenant)
        evicted = of_tenant.keys() if dominant_identity is None else {dominant_identity}
        keys = (key for key in table if identity_of(key) in evicted)

    count = max(1, len(table) // _FORGOTTEN_SHARE)
    return list(islice(keys, count))


def _dominant(usage: Counter[str]) -> str | None:
    """Return the party that dominates a table, if there is one. The name decides a tie."""
    if not usage:
        return None
    party = max(usage, key=lambda name: (usage[name], name))
    return party if usage[party] * _DOMINANT_SHARE > usage.total() else None
