"""The JSON form of an instance, over HTTP and on the command line.

Fields have names instead of positions, and every field but ``site`` is always present.
"""

import msgspec

from waypost.model import SITE_KEY, Health, InstanceId, Record, Revision


class InstanceView(msgspec.Struct, frozen=True, gc=False):
    """An instance and what the registry knows about it, as JSON."""

    id: InstanceId
    service: str
    """The name as it was registered."""
    host: str
    port: int
    weight: float | None
    zone: str
    version: str
    tags: tuple[str, ...]
    meta: dict[str, str]
    ports: dict[str, int]
    incarnation: int
    node: str
    health: Health
    since_ms: int
    why: str
    suspect: bool
    session: str
    revision: Revision
    site: str | msgspec.UnsetType = msgspec.UNSET
    """Only for an instance of another site."""


def instance_view(record: Record) -> InstanceView:
    """Return the JSON form of a record."""
    instance = record.instance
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
        why=record.why,
        suspect=record.suspect,
        session=record.session,
        revision=record.revision,
        site=instance.meta.get(SITE_KEY, msgspec.UNSET),
    )


def audit_line_view(line: bytes) -> bytes:
    """Replace the stored names in an audit line with their public names.

    Audit files and native frames keep the original names, so that nodes of different versions
    write identical lines.
    """
    line = line.replace(b'"what":"add-proof"', b'"what":"add-credential"', 1)
    line = line.replace(b'"what":"end-proofs"', b'"what":"expire-credentials"', 1)
    return line.replace(b',"door":', b',"protocol":', 1)


def status_json_view(encoded: bytes) -> bytes:
    """Rename the wire key ``trouble`` to its public name in JSON that contains a node status.

    Native frames keep the original key, so that clients and nodes of different versions agree.
    """
    return encoded.replace(b'"trouble":', b'"unready_reason":')
