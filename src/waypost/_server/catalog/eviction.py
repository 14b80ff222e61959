"""The table that decides when a suspect instance is evicted.

An instance turns suspect when its connection breaks, its lease or TTL check expires, its agent's
session expires, a probe cannot reach it or times out (see ``review_timeouts``), or a backup
restores it. A suspect instance gets calls only if no healthy one can replace it (see
``_base.protocol.routing.offers``).

Its provider may only have lost its route to the registry. The table therefore keeps an instance
while its service cannot do without it. The state of other services does not matter.

An evicted instance is removed if its session is suspect. Otherwise, it turns critical until its
checks have results again.

Two cases bypass the table. A provider whose port refuses a connection is dead, and is evicted at
once. Locks are released without waiting for an eviction.

docs/reference/outages.md has the same rows, and a test compares them. A row's text also becomes the
reason of an eviction. There, and in the names below, "silent" stands for suspect and "heard" for
not suspect.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final

import msgspec

from waypost._base.protocol.routing.preference import tier_of
from waypost._base.protocol.routing.rules import RoutingRule
from waypost.model import Record, Silence, is_resolvable

# The default for the longest time for which a suspect instance is kept. An hour is enough to be
# paged and to repair a firewall or an issuer.
HOLD_MS: Final = 3_600_000


# A sort key for a version's part of the calls, which is larger for a preferred version. It consists
# of the negated routing tier (a lower tier is better), and the share within that tier.
_Rank = tuple[int, float]


class Census:
    """The instances of one service that can take calls, counted by whether they are suspect.

    The routing rule may split the calls among versions, which gives each version a share of them.
    Without a split, all accepted versions count as one version, which has a larger share than a
    canary. A rejected version has the smallest share.
    """

    def __init__(self, rule: RoutingRule | None) -> None:
        self._rule = rule or RoutingRule()

        # The number of heard instances for each result of `_version_of`.
        self._heard = Counter[str | None]()

        self._silent = Counter[str | None]()
        self._best_heard: _Rank | None = None  # The highest rank of a heard instance, if any.
        self.size = 0

    def add(self, record: Record) -> None:
        if not is_resolvable(record):
            return

        self.size += 1
        version = self._version_of(record)
        if record.suspect:
            self._silent[version] += 1
            return

        self._heard[version] += 1
        rank = self._rank_of(record)
        if self._best_heard is None or rank > self._best_heard:
            self._best_heard = rank

    @property
    def has_heard(self) -> bool:
        return self._best_heard is not None

    def is_half_heard(self, record: Record) -> bool:
        """Return True if at least half of the instances of the record's version are heard."""
        version = self._version_of(record)
        heard = self._heard[version]
        silent = self._silent[version]
        return heard >= silent

    def has_heard_larger_share(self, record: Record) -> bool:
        return self._best_heard is not None and self._best_heard > self._rank_of(record)

    def _version_of(self, record: Record) -> str | None:
        """Return an instance's version, or None if all accepted versions count as one."""
        rule = self._rule
        version = record.instance.version
        return version if rule.shares or not rule.accepts(version) else None

    def _rank_of(self, record: Record) -> _Rank:
        rule = self._rule
        version = record.instance.version
        default_share = 1.0 if rule.accepts(version) else 0.0
        return -tier_of(rule, version), rule.shares.get(version, default_share)


class Case(msgspec.Struct, frozen=True):
    """A suspect instance, and everything else that the table reads."""

    record: Record
    silence: Silence
    service: Census

    # The time since the instance was last heard, or since the registry returned from an outage.
    silent_ms: int

    hold_ms: int = HOLD_MS
    has_lost_address: bool = False
    is_revoked: bool = False


class TableRow(msgspec.Struct, frozen=True):
    condition: str
    evicts: bool
    matches: Callable[[Case], bool]


# In the rows, an address is a host and a port. For a check or an agent, the lease is the TTL, or
# else the interval plus the timeout.
_EVICT = True
_KEEP = False
TABLE: Final = (
    TableRow(
        "Another instance has registered its address since it was last heard",
        _EVICT,
        lambda case: case.has_lost_address,
    ),
    TableRow("Its login was revoked", _EVICT, lambda case: case.is_revoked),
    TableRow(
        "It was heard less than one lease ago",
        _KEEP,
        lambda case: case.silent_ms < case.silence.lease_ms,
    ),
    # Consul's users rely on this row.
    TableRow(
        "It is the service's only usable instance, and its own TTL check has expired",
        _EVICT,
        lambda case: (
            case.silence.source == "ttl" and case.service.size == 1 and is_resolvable(case.record)
        ),
    ),
    TableRow(
        "It is starting, draining or critical", _EVICT, lambda case: not is_resolvable(case.record)
    ),
    # Providers renew at different times, so those that lose the registry together turn suspect up
    # to one lease apart.
    TableRow(
        "It was heard less than two leases ago",
        _KEEP,
        lambda case: case.silent_ms < 2 * case.silence.lease_ms,
    ),
    TableRow(
        "Its version has at least as many heard instances as silent ones",
        _EVICT,
        lambda case: case.service.is_half_heard(case.record),
    ),
    TableRow(
        "A version with a larger share has a heard instance",
        _EVICT,
        lambda case: case.service.has_heard_larger_share(case.record),
    ),
    TableRow(
        "It comes from a backup, and the service has a heard instance",
        _EVICT,
        lambda case: case.silence.source == "restore" and case.service.has_heard,
    ),
    TableRow(
        "It has been silent for the hold time", _EVICT, lambda case: case.silent_ms >= case.hold_ms
    ),
    TableRow("Otherwise", _KEEP, lambda _: True),
)


def decide(case: Case) -> TableRow:
    """Return the first row that matches. The leader repeats this while the instance is suspect."""
    return next(row for row in TABLE if row.matches(case))
