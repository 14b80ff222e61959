"""Compute the access that an admin's command would take away.

There is no rule per command. The command is applied to a copy of the access tables, and the copy is
compared with the original. A *fingerprint* is derived from the cluster secret, and lets clients
recognize the registry.
"""

from typing import NamedTuple

import msgspec
from msgspec.structs import astuple

from waypost._protocol.access.credentials import DNS, WITHOUT_TOKEN
from waypost._protocol.access.identities import IMPLIED, OPERATOR, Grants
from waypost._protocol.native.commands import Command, Refused
from waypost._server.catalog.apply import COMMANDS
from waypost._server.catalog.history import Author
from waypost._server.catalog.state import Catalog
from waypost._server.registry.auth.dns_needs import is_dns_local_only


class GrantChange(NamedTuple):
    """The grants of one identity before and after a change."""

    before: Grants
    after: Grants | None
    """None if the change removes the identity."""


class Loss(msgspec.Struct, frozen=True):
    """The access that a change takes away."""

    grants: dict[str, GrantChange] = {}
    """The change of each identity that loses any grant, by name."""
    tokens: dict[bytes, str] = {}
    """The identity of each token that ends, by the hash of the token."""
    fingerprint: str = ""
    """The previous fingerprint if the change ends its validity, or else ""."""
    ends_secret: bool = False
    """Whether the change replaces the cluster secret."""
    new_mode: str = ""
    """The security mode after the change, or "" if it stays the same."""
    closes_dns: bool = False
    """Whether the nodes stop answering the DNS queries of other machines."""


def loss_of(before: Catalog, command: Command) -> Loss:
    """Return the access that an admin's command would take away, without changing the catalog."""
    after = _copy_access(before)
    after.services.author = Author("", OPERATOR, "")
    apply = COMMANDS[type(command)]
    if isinstance(apply(after, command), Refused):
        return Loss()  # The write will report the reason.

    ended_tokens = {
        sha256: name
        for sha256, name in before.identities.by_token_hash.items()
        if sha256 not in after.identities.by_token_hash
    }
    # ``trust.previous`` is the previous fingerprint while the secret is being rotated, or else "".
    was_rotating = bool(before.trust.previous)
    is_rotating = bool(after.trust.previous)
    finishes_rotation = was_rotating and not is_rotating
    starts_rotation = is_rotating and not was_rotating
    return Loss(
        grants=_reduced_grants(before, after),
        tokens=ended_tokens,
        fingerprint=before.trust.previous if finishes_rotation else "",
        ends_secret=starts_rotation,
        new_mode="" if after.mode == before.mode else after.mode,
        closes_dns=is_dns_local_only(after) and not is_dns_local_only(before),
    )


def _reduced_grants(before: Catalog, after: Catalog) -> dict[str, GrantChange]:
    """Return the identities that lose any grant between two catalogs."""
    old = before.identities.by_name
    new = after.identities.by_name
    is_same_mode = after.mode == before.mode

    changes = dict[str, GrantChange]()
    for name in {DNS, *old}:  # The identity of DNS clients exists even if it is not stored.
        if is_same_mode and old.get(name) is new.get(name):
            continue
        old_grants = _grants_in(before, name)
        new_grants = _grants_in(after, name)
        if old_grants is None:
            continue
        if new_grants is None or not _includes(new_grants, old_grants):
            changes[name] = GrantChange(old_grants, new_grants)
    return changes


def _copy_access(catalog: Catalog) -> Catalog:
    """Return a catalog that has only copies of the tables that decide on access."""
    copy = Catalog(version=catalog.version)
    copy.now_ms = catalog.now_ms
    copy.serial = catalog.serial
    copy.trust = catalog.trust
    copy.identities = catalog.identities.copy()
    copy.declarations.sources = dict(catalog.declarations.sources)
    copy.declarations.services = dict(catalog.declarations.services)
    copy.declarations.workers = dict(catalog.declarations.workers)
    copy.declarations.jobs = dict(catalog.declarations.jobs)
    copy.enforced = dict(catalog.enforced)
    return copy


def _grants_in(catalog: Catalog, name: str) -> Grants | None:
    """Return the grants that limit an identity in the catalog's mode, or None if it is gone."""
    identity = catalog.identities.by_name.get(name) or IMPLIED.get(name)
    if identity is None or identity.is_revoked:
        return None

    is_unrestricted = catalog.mode == "open" or (catalog.mode == "mixed" and name in WITHOUT_TOKEN)
    if is_unrestricted:
        return Grants(admin=True, namespace=identity.grants.namespace)
    return identity.grants


def _includes(new: Grants, old: Grants) -> bool:
    """Return True if the new grants have the namespace, patterns and roles of the old ones."""
    if new.namespace != old.namespace:
        return False

    for new_field, old_field in zip(astuple(new), astuple(old), strict=True):
        if isinstance(old_field, str):
            continue  # The namespace, which was compared above
        if isinstance(old_field, bool):  # A role
            is_included = new_field or not old_field
        else:  # A collection of patterns
            is_included = set(new_field) >= set(old_field)
        if not is_included:
            return False
    return True
