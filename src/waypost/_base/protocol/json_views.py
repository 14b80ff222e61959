"""The JSON representations used by the HTTP API and the command line.

Unlike in the wire format, fields are identified by name. An instance field is always present,
unless its description says otherwise.
"""

import re
from typing import Final

import msgspec

from waypost._base.protocol.health_checks import HOLD_PREFIX
from waypost.model import SITE_KEY, Cause, Health, InstanceId, Record, Revision, Role

# It has an internal id, but is replicated state, which nodes of every release must compute alike.
_HOLD_REASON: Final = re.compile(f"^check '{HOLD_PREFIX}.*")

# A description of each `Silence.source` for people.
SILENCE_TEXTS: Final = {
    "session": "connection lost or lease expired",
    "ttl": "TTL check expired",
    "check": "agent silent or check cannot connect",
    "timeout": "check timed out",
    "restore": "restored from a backup",
}


class InstanceView(msgspec.Struct, frozen=True, gc=False):
    """The JSON representation of an instance and its state in the registry."""

    id: InstanceId
    """The id of the instance, which is unique within the service."""
    service: str
    """The service name, spelled as it was registered."""
    host: str
    """The host name or IP address that consumers connect to."""
    port: int
    """The port that the instance listens on."""
    weight: float | None
    """The relative share of traffic. 0 means no traffic, and null counts as 1."""
    zone: str
    """The zone that the instance runs in, such as an availability zone."""
    version: str
    """The version of the instance's software, which splits and rollouts refer to."""
    tags: tuple[str, ...]
    """Labels that queries can filter by."""
    meta: dict[str, str]
    """Arbitrary key-value metadata for consumers."""
    ports: dict[str, int]
    """Additional ports, keyed by name."""
    incarnation: int
    """The number that distinguishes the processes that have registered this id."""
    node: str
    """The machine or agent that the instance runs on."""
    health: Health
    """The health of the instance, which decides whether consumers may pick it."""
    since_ms: int
    """The time at which the health last changed, as Unix time in milliseconds."""
    why: str
    """The reason for the health state or the removal."""
    suspect: bool
    """Whether the registry has lost contact with the provider."""
    session: str
    """The session or lease that keeps the instance registered."""
    revision: Revision
    """The revision of the instance's last change."""
    cause: Cause | msgspec.UnsetType = msgspec.UNSET
    """The reason in a form that programs can compare, such as `maintenance`. Omitted if empty."""
    site: str | msgspec.UnsetType = msgspec.UNSET
    """The site that the instance belongs to. Omitted for local instances."""
    role: Role | msgspec.UnsetType = msgspec.UNSET
    """Only in a watch: whether the instance gets calls, would if others failed, or cannot."""
    silence: str | msgspec.UnsetType = msgspec.UNSET
    """Only if suspect: the cause (``session``, ``ttl``, ``check``, ``timeout`` or ``restore``)."""
    heard_ms: int | msgspec.UnsetType = msgspec.UNSET
    """Only if suspect: the time at which the silence began, as Unix time in milliseconds."""


def instance_view(record: Record, role: Role | msgspec.UnsetType = msgspec.UNSET) -> InstanceView:
    instance = record.instance
    silence = record.silence
    return InstanceView(
        id=instance.id,
        service=instance.shown_service,
        host=instance.host,
        port=instance.port,
        weight=instance.weight,
        zone=instance.zone,
        version=instance.version,
        tags=instance.tags,
        meta=instance.meta,
        ports=instance.ports,
        incarnation=instance.incarnation,
        node=instance.node,
        health=record.health,
        since_ms=record.since_ms,
        why=_why_of(record),
        suspect=record.suspect,
        session=record.session,
        revision=record.revision,
        cause=record.cause or msgspec.UNSET,
        site=instance.meta.get(SITE_KEY, msgspec.UNSET),
        role=role,
        silence=silence.source if silence else msgspec.UNSET,
        heard_ms=silence.heard_ms if silence else msgspec.UNSET,
    )


def reason_of(record: Record) -> str:
    """Describe why a registered instance is suspect, or else why it has its health."""
    return SILENCE_TEXTS[record.silence.source] if record.silence else _why_of(record)


def _why_of(record: Record) -> str:
    return record.why and _HOLD_REASON.sub("another service has taken its address", record.why)


# The event that ends the oldest part of an audit log, from which some lines were discarded.
AUDIT_GAPS: Final = "discard-lines"
