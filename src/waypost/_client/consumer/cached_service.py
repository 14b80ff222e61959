"""The cache entry of a service, and the rules that decide which of two states is newer.

``successor`` decides whether a new entry replaces an old one:

1. If the new entry is older (``is_older``), the old entry stays.
2. Otherwise, the new entry wins, but inherits what it does not know itself: the routing
   (``with_routing_of``), and the time at which the data was current.
"""

import time
from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.calls.call_settings import NO_CALL_SETTINGS, CallSettings
from waypost._base.protocol.routing.offers import serving
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._base.protocol.routing.unconfirmed import is_unconfirmed
from waypost._client.consumer.suspects import Target
from waypost.model import AS_OF_KEY, Record, Revision, ServiceName, is_resolvable

# The age above which a node's data is stale. A node reports such an age only without a quorum.
STALE_MS: Final = 2_000

# An `as_of_ms` up to this value means that the node did not know the age of its data. Such a node
# reports a huge age, which makes the time negative. The client raises it to 0 or to this value.
UNKNOWN_TIME_MS: Final = 1

# How far an entry's time may be ahead of the clock. Times are rounded to whole milliseconds.
_CLOCK_TOLERANCE_MS: Final = 1

# More digits than any Unix time in milliseconds has. It bounds the cost of parsing metadata.
_TIME_DIGITS_MAX: Final = 16


class CachedService(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The last known instances of a service."""

    registry: str
    service: ServiceName
    cluster: str
    as_of_ms: int  # The Unix time at which the records were last current.
    records: list[Record]
    revision: Revision = 0  # The revision of the records, or 0 if it is unknown.
    rule: RoutingRule | None = None

    # False if the records come from a resolve request, whose response lacks the rule.
    is_rule_known: bool = False

    # The suspect instances that were found unreachable, each with the Unix time of that finding.
    # They are cached so that a new process does not call them.
    dropped: list[tuple[Target, int]] = []

    # The service's call settings. They are known if the rule is known.
    calls: CallSettings = NO_CALL_SETTINGS

    checksum: bytes = b""  # The CRC-32 of the rest of the file.


def is_older(cluster: str, revision: Revision, as_of_ms: int, than: CachedService) -> bool:
    """Return True if data with this cluster id, revision and time is older than a cache entry.

    Revisions order the states of one cluster. The states of different clusters, such as those
    before and after a restore, can only be ordered by the time at which they were current.
    """
    if cluster == than.cluster and than.revision:
        return revision < than.revision
    if not than.cluster:  # The entry does not come from a registry, so any data may replace it.
        return False

    now_ms = time.time_ns() // 1_000_000
    if than.as_of_ms > now_ms + _CLOCK_TOLERANCE_MS:
        # The clock was set back, so the entry seems newer than any data, and would block all
        # updates. Let the entry win only against stale data.
        return as_of_ms < now_ms - STALE_MS
    return as_of_ms < than.as_of_ms


def successor(old: CachedService | None, new: CachedService) -> CachedService | None:
    """Return the entry with which ``new`` replaces ``old``, or None if ``old`` must stay."""
    if old is None:
        return new
    if is_older(new.cluster, new.revision, new.as_of_ms, old):
        return None

    new = with_routing_of(old, new)
    if new.cluster == old.cluster and new.as_of_ms <= UNKNOWN_TIME_MS:
        # The new data is not older than the old entry, so it was current at that entry's time.
        return replace(new, as_of_ms=old.as_of_ms)
    return new


def with_routing_of(old: CachedService | None, new: CachedService) -> CachedService:
    """Return ``new``, completed with the ``calls``, ``rule`` and ``dropped`` of ``old``.

    Only a watch knows these three fields. An entry from a resolve request lacks them, and must not
    erase those that a watch on the same cluster has stored.
    """
    if new.is_rule_known or old is None or old.cluster != new.cluster:
        return new

    # A rule belongs to one site. If the calls now go to other sites than in the old entry, the old
    # rule does not apply to them.
    old_sites = _called_sites(old)
    new_sites = _called_sites(new)
    if old_sites and new_sites and old_sites != new_sites:
        return replace(new, calls=old.calls)
    return replace(new, calls=old.calls, rule=old.rule, dropped=old.dropped)


def _called_sites(entry: CachedService) -> set[str]:
    return {record.site for record in serving(entry.records, rule=None)}


def outranks_backup(entry: CachedService | None, cluster: str, restored: Iterable[Record]) -> bool:
    """Return True if a cache entry is better than the records of a registry after a restore.

    The entry is better than an unconfirmed record if all of the following hold:

    - The entry comes from before the restore, and so from another cluster id than ``cluster``.
    - The entry has a resolvable instance.
    - The registry has resolvable instances, but each is unconfirmed and no newer than the entry.
    """
    if entry is None or entry.cluster == cluster:
        return False
    if not any(map(is_resolvable, entry.records)):
        return False

    resolvable = [record for record in restored if is_resolvable(record)]
    if not resolvable:
        return False
    return all(
        is_unconfirmed(record) and record.since_ms <= entry.as_of_ms for record in resolvable
    )


def as_of_ms_of(record: Record, current_at_ms: int) -> int:
    """Return the Unix time at which a record was last current, in milliseconds.

    ``current_at_ms`` is that time for the view or entry that contains the record. A record from an
    unreachable site carries an earlier time in its metadata.
    """
    mark = record.instance.meta.get(AS_OF_KEY, "")[:_TIME_DIGITS_MAX]
    return min(current_at_ms, int(mark)) if mark.isdecimal() else current_at_ms


def site_ages_ms(entry: CachedService | None) -> dict[str, int] | None:
    """Return the age of an entry's records from each remote site, or None if it has none."""
    if entry is None:
        return None

    now_ms = time.time_ns() // 1_000_000
    by_site = {record.site: record for record in entry.records if record.site}
    ages_ms: dict[str, int] = {}
    for site, record in by_site.items():
        ages_ms[site] = max(0, now_ms - as_of_ms_of(record, entry.as_of_ms))
    return ages_ms or None
