"""Expire the tokens whose time is up.

An expired token moves from its identity's ``credentials`` to ``expired``. It no longer
authenticates, but is retained for a while, so that nodes can tell a client that its token has
expired instead of that it was revoked.

A *workload* is an identity that a login under a trust rule has created (see ``workloads``).
"""

from typing import Final

from msgspec.structs import replace

from waypost._protocol.access.identities import Credential, Identity
from waypost._protocol.access.trust_rules import rule_name_of
from waypost._protocol.native.commands import ExpireCredentials, Outcome
from waypost._server.catalog import workloads
from waypost._server.catalog.identities import access_changed
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.identities import retained_ms

EXPIRY_TOKENS_MAX: Final = 15_000
"""The number of workloads' tokens that one expiry reviews, in about 15 ms.

The tokens of a rule expire together. The rest follow in the next seconds, and until then a node
already refuses them on new connections.
"""
_IDENTITY_TOKENS: Final = 10
"""The fixed cost of reviewing an identity, as a number of tokens."""
EXPIRED_MAX: Final = 8
"""The number of expired tokens that an identity retains while it has a valid one.

With the default lifetime, they cover the last 40 minutes.
"""


def expire_credentials(catalog: Catalog, _: ExpireCredentials) -> Outcome:
    """Expire the overdue tokens. The outcome is their number."""
    table = catalog.identities
    count = 0
    budget = EXPIRY_TOKENS_MAX
    due = table.due(catalog.now_ms)
    for name in due:
        before = table.by_name[name]
        is_workload = bool(rule_name_of(name))
        if is_workload:
            if budget <= 0:  # A later expiry handles this workload.
                continue
            budget -= _IDENTITY_TOKENS + len(before.credentials) + len(before.expired)
        after = with_expiry(catalog, before)
        table.put(after)
        count += len(before.credentials) - len(after.credentials)

    has_dropped_workloads = workloads.drop_idle(catalog)
    if has_dropped_workloads or due:
        access_changed(catalog)
    return count


def with_expiry(catalog: Catalog, identity: Identity) -> Identity:
    """Return an identity whose overdue tokens have expired, and whose old ones are forgotten."""
    now_ms = catalog.now_ms
    has_room = workloads.has_room_for_expired(catalog.identities, rule_name_of(identity.name))

    # A token whose ``until_ms`` is 0 never expires.
    valid = tuple(token for token in identity.credentials if not 0 < token.until_ms <= now_ms)
    due = [token for token in identity.credentials if 0 < token.until_ms <= now_ms]

    # Decide how many expired tokens to retain. Keep only one if the rule has used up its share.
    if not has_room:
        limit = 1
    elif valid:
        limit = EXPIRED_MAX
    else:  # No client has a newer token, so each of the expired ones may still be presented.
        limit = workloads.WORKLOAD_TOKENS_MAX
    expired = _retained(identity.name, [*identity.expired, *due], limit, now_ms)

    generation = catalog.next_serial() if due else identity.generation
    return replace(identity, generation=generation, credentials=valid, expired=expired)


def _retained(
    name: str, expired: list[Credential], limit: int, now_ms: int
) -> tuple[Credential, ...]:
    """Return the expired tokens to retain, which are the ``limit`` latest of the recent ones.

    A token expires at ``until_ms``, but a correction of the wall clock can move that time up to
    ``latest_ms``. An older token is therefore also retained if it could become valid again.
    """
    since_ms = now_ms - retained_ms(name)
    recent = [token for token in expired if not token.is_logged_out and since_ms < token.latest_ms]
    restorable = [token for token in recent[:-limit] if token.latest_ms > now_ms]
    return (*restorable, *recent[-limit:])
