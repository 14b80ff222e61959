"""Expire tokens, and give them their time back if a wrong wall clock has overstated a downtime.

An expired token moves from its identity's ``credentials`` to ``expired``. It authenticates nobody,
but is retained for a while, so that nodes can tell a client that its token has expired instead of
that it was revoked.

Tokens expire in cluster time, which never decreases. After all nodes were down, only a wall clock
can tell how much time has passed, so a wall clock that is far ahead expires every token.

For example, a token has 10 days left when the cluster stops. The cluster restarts a minute later
with a clock that is a year ahead, and the token expires. The token is retained, and records its
original deadline in a ``Downtime``. When a later log entry shows that the wall clock was set back,
``follow_clock`` makes the token valid again for the rest of its 10 days. Setting the clock back
could also undo a real downtime, so this works only for a few days.

Invariant: a correction returns only downtime. It never extends the time for which a token is valid
on a running cluster, and it never undoes a revocation, a logout or the end of a rotation's overlap.
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._base.protocol.access.identities import Credential, Downtime, Identity
from waypost._base.protocol.access.trust_rules import rule_name_of
from waypost._base.protocol.native.commands import ExpireCredentials, Outcome
from waypost._server.catalog.access import workloads
from waypost._server.catalog.access.identities import access_changed
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.identities import retained_ms

# The longest time without a log entry while a token or invite is due to expire. An idle cluster
# writes an entry at this interval, so a longer gap between entries is downtime. Each entry records
# both clocks, so a wall clock that is set back during a downtime can hide only about this much
# running time.
TIME_ENTRY_EVERY_MS: Final = 3_600_000

# The smallest change of the wall clock that is recorded. It is far above the skew under NTP.
JUMP_MS: Final = 60_000

# How long before the start of a downtime a corrected wall clock may be, and still be trusted. A
# correct clock shows a time after the downtime began. One day of slack allows for a wrong time
# zone. A clock that is even earlier is wrong itself, for example after the loss of its battery.
_TIME_ZONE_SLACK_MS: Final = 86_400_000

# The running time after a downtime in which a correction counts. It covers a weekend. After that
# time, an attacker who sets the leader's clock back cannot revive a token.
_CORRECTABLE_MS: Final = 3 * 86_400_000

# The number of workloads' tokens that one expiry reviews, in about 15 ms. The tokens of a rule
# expire together. The rest follow in the next seconds, and until then a node already refuses them
# on new connections.
EXPIRY_TOKENS_MAX: Final = 15_000

_IDENTITY_TOKENS: Final = 10  # The fixed cost of reviewing an identity, as a number of tokens.

# The number of expired tokens that an identity retains while it has a valid one. With the default
# lifetime, they cover the last 40 minutes.
EXPIRED_MAX: Final = 8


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


class _ClockStep(NamedTuple):
    """The cluster time and the wall time of the previous and the current log entry."""

    before_ms: int
    now_ms: int
    wall_before_ms: int
    wall_ms: int
    was_down: bool
    is_set_back: bool


def follow_clock(catalog: Catalog, before_ms: int, wall_before_ms: int) -> None:
    """Update the tokens for the current entry, given the cluster and wall time of the last one."""
    now_ms = catalog.now_ms
    wall_ms = catalog.wall_ms
    gap_ms = now_ms - before_ms
    wall_gap_ms = wall_ms - wall_before_ms
    was_down = gap_ms > TIME_ENTRY_EVERY_MS + JUMP_MS
    # Both clocks normally advance equally. Only the wall clock can be set back, and then it lags.
    is_set_back = gap_ms - wall_gap_ms > JUMP_MS
    if not (was_down or is_set_back):
        return

    step = _ClockStep(before_ms, now_ms, wall_before_ms, wall_ms, was_down, is_set_back)
    table = catalog.identities
    is_changed = False
    for stored in list(table.by_name.values()):
        expired = [_updated(token, step) for token in stored.expired]
        valid = [_updated(token, step) for token in stored.credentials]
        restored = [token for token in expired if token.until_ms > now_ms]
        identity = replace(
            stored,
            credentials=(*restored, *valid),
            expired=tuple(token for token in expired if token.until_ms <= now_ms),
        )
        if identity != stored:
            table.put(identity)
            is_changed = True

    if is_changed:
        access_changed(catalog)


def _updated(token: Credential, step: _ClockStep) -> Credential:
    # Forget a downtime that is too old to be corrected.
    if token.downtime and step.before_ms >= token.downtime.ended_ms + _CORRECTABLE_MS:
        token = replace(token, downtime=None)

    if step.was_down and token.until_ms:  # A token whose ``until_ms`` is 0 never expires.
        token = _with_downtime(token, step)
    if step.is_set_back:
        token = _with_time_returned(token, step)
    return token


def _with_downtime(token: Credential, step: _ClockStep) -> Credential:
    """Return a token that records the downtime which has just ended.

    The token's own deadline, ``until_ms``, does not change. The ``Downtime`` holds what is needed
    to move that deadline later, in case the downtime turns out to have been shorter.
    """
    downtime_ms = step.now_ms - step.before_ms  # In the module's example, a year and a minute.
    left_ms = token.until_ms - step.before_ms  # In the example, 10 days.

    began_wall_ms = step.wall_before_ms
    if token.downtime:
        began_wall_ms = min(token.downtime.began_wall_ms, began_wall_ms)

    downtime = Downtime(
        # The deadline if no downtime counted at all. ``token.latest_ms`` starts as ``until_ms``,
        # and grows with each downtime. In the example, this is 10 days after the restart.
        latest_ms=token.latest_ms + downtime_ms,
        # The original deadline by the wall clock. In the example, 10 days after the stop.
        until_wall_ms=step.wall_before_ms + left_ms,
        # The start of the first downtime, against which a corrected clock is checked.
        began_wall_ms=began_wall_ms,
        # The end of this downtime, from which ``_CORRECTABLE_MS`` counts.
        ended_ms=step.now_ms,
    )
    return replace(token, downtime=downtime)


def _with_time_returned(token: Credential, step: _ClockStep) -> Credential:
    """Return a token that lasts until the corrected wall clock reaches its original deadline."""
    downtime = token.downtime
    if downtime is None:
        return token
    is_clock_too_early = step.wall_ms < downtime.began_wall_ms - _TIME_ZONE_SLACK_MS
    if is_clock_too_early:
        return token

    # In the module's example, the corrected clock leaves 10 days, less the time since the stop.
    left_ms = downtime.until_wall_ms - step.wall_ms
    # The limit ``latest_ms`` keeps the invariant: the token gets back no more than the downtime.
    corrected_ms = min(step.now_ms + left_ms, token.latest_ms)
    # A correction never shortens a token.
    return replace(token, until_ms=max(token.until_ms, corrected_ms))
