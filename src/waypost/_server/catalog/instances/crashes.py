"""Remember the services whose last instance has crashed, so that every node reports them as down.

An instance has crashed if it was removed without a request to remove it: its lease expired, its
check or its agent stayed dead, or its provider reported a crash. A drained instance was already
being stopped, so it does not count.

A crash is forgotten when the service has a usable instance again, when an instance of the emptied
service is deregistered, or after ``CRASH_MS``.
"""

from itertools import takewhile
from typing import Final

from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Catalog, Crash
from waypost._server.catalog.tables.services import key_of
from waypost._server.tenants import in_turns
from waypost.model import InstanceKey, Record, is_drained, is_pickable

# How long a crash is reported. A day outlasts a night, and retired services still disappear.
CRASH_MS: Final = 24 * 3_600_000

# The maximum number of crashed services. They have no instances, so no quota bounds them.
CRASHES_MAX: Final = 300


def note_removal(catalog: Catalog, record: Record) -> None:
    """Record the effect of an instance's removal, before its owner's quota is released."""
    name = record.instance.service
    is_last = name not in catalog.services.by_name
    if is_last:
        catalog.crashes.pop(name, None)
    if record.cause != "removed" and not is_drained(record):
        catalog.applied.crashed.append(record)
        if is_last:
            owner = catalog.owners.owner_of(key_of(record))
            catalog.crashes[name] = Crash(record.instance.id, record.why, catalog.now_ms, owner)


def dismiss(catalog: Catalog, key: InstanceKey) -> None:
    """Forget the crash of an instance, because a client has deregistered the instance since."""
    service, instance_id = key
    crash = catalog.crashes.get(service)
    if crash is not None and crash.id == instance_id:
        del catalog.crashes[service]


def review(catalog: Catalog) -> None:
    """Forget the crashes that are repaired or too old after a log entry, and enforce the limit."""
    crashes = catalog.crashes
    for name, kind, _, row in catalog.applied.entry.changes:
        if name in crashes and kind != "down":
            record = unpack(row)
            is_still_registered = record.instance.id in catalog.services.by_name.get(name, ())
            if is_pickable(record) and is_still_registered:
                del crashes[name]

    since_ms = catalog.now_ms - CRASH_MS
    # The dict is in the order of the crashes, so the oldest come first.
    too_old = list(takewhile(lambda name: crashes[name].at_ms <= since_ms, crashes))
    for name in too_old:
        del crashes[name]

    if len(crashes) > CRASHES_MAX:
        # Order the crashes so that the tenants alternate, each with its latest crash first. Keep
        # only 90% of the limit, so that this step is rare.
        ranked = in_turns(reversed(crashes), lambda name: crashes[name].owner)
        kept_count = CRASHES_MAX * 9 // 10
        for name in ranked[kept_count:]:
            del crashes[name]
