"""Reads what a record says about a *suspect* instance, whose provider the registry cannot hear."""

from waypost._protocol.routing.unconfirmed import is_unconfirmed
from waypost.model import InstanceId, Record

Target = tuple[InstanceId, str, int]
"""An instance's id, host and port. A failure says nothing about the same id at a new address."""


def target_of(record: Record) -> Target:
    return record.instance.id, record.instance.host, record.instance.port


def may_be_gone(record: Record) -> bool:
    """Return True if an instance is suspect, and its process may no longer exist.

    That excludes an instance that is suspect only because its health check times out. The check
    still watches the address, so a consumer does not need to.
    """
    has_check_timed_out = record.silence is not None and record.silence.source == "timeout"
    return record.suspect and not has_check_timed_out


def last_heard_ms(record: Record) -> int:
    """Return the cluster time at which a silent provider was last heard, or 0 if none is given."""
    return record.silence.heard_ms if record.silence else 0


def was_heard_after(record: Record, time_ms: int) -> bool:
    """Return True if the registry has heard from an instance's provider after ``time_ms``."""
    if not record.suspect:
        # An instance also stops being suspect if the registry gives up on it (an eviction). The
        # instance is then critical, and has not been heard.
        return record.health != "critical"
    # A record that was restored from a backup does not show that its provider is still running.
    return last_heard_ms(record) > time_ms and not is_unconfirmed(record)
