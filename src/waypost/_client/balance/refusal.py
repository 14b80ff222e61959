"""Explains why an instance or a whole service cannot receive calls."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from waypost.errors import with_cause
from waypost.model import Record, ServiceName, is_drained

OUTDATED: Final = (
    "The registry is unreachable or has no quorum, so the instance list may be out of date. "
    "Run 'waypost status'."
)


def why_none(service: ServiceName, records: Sequence[Record], excluded: int = 0) -> str:
    """Return a message that explains why none of the records can be picked, and how to fix it.

    ``excluded`` is the number of instances that filters left out of ``records``.
    """
    if excluded and not records:
        return (
            f"No instance of {service} matches the filters ({excluded} registered). Check the "
            "filters, or use fewer of them."
        )
    if not records:
        return (
            f"No instance of {service} is registered. Start a provider, or check the service name "
            "and namespace."
        )

    kinds = Counter(_kind(record) for record in records)
    if kinds["drained"] == len(records):
        return (
            f"All instances of {service} are drained ({len(records)} of {len(records)}). Undo a "
            "drain with 'waypost drain --undo NAME ID', set a weight above 0, or register another "
            "instance."
        )

    counts = ", ".join(f"{count} {kind}" for kind, count in sorted(kinds.items()))
    sample = next(record for record in records if _kind(record) != "drained")
    example = f"Instance {sample.instance.id!r} is {sample.health}"
    reason = f" {with_cause(example, sample.why)}" if sample.why else ""
    fix = (
        "Check that its provider is running and can reach the registry."
        if sample.suspect
        else "Fix the failing health checks, or wait for an instance to recover."
    )
    return f"No instance of {service} is healthy ({counts}).{reason} {fix}"


def why_unfit(record: Record) -> str:
    health = "suspect" if record.suspect else record.health
    state = "weight 0" if record.instance.weight == 0 else health
    return f"{state}: {record.why}" if record.why else state


def _kind(record: Record) -> str:
    return "drained" if is_drained(record) else record.health
