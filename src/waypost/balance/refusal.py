"""Builds the error message for a service without a pickable instance."""

from collections import Counter
from collections.abc import Sequence

from waypost.model import Record, ServiceName


def why_none(service: ServiceName, records: Sequence[Record]) -> str:
    """Return a message that explains why none of the records can be picked, and how to fix it."""
    if not records:
        return (
            f"No instance of {service} is registered. Start a provider, or check the service name "
            "and namespace."
        )
    kinds = Counter(_kind(record) for record in records)
    if kinds["drained"] == len(records):
        return (
            f"All instances of {service} are drained ({len(records)} of {len(records)}). Undrain "
            "one, set its weight above 0, or register another instance."
        )
    counts = ", ".join(f"{count} {kind}" for kind, count in sorted(kinds.items()))
    worst = next(record for record in records if _kind(record) != "drained")
    reason = f"; {worst.instance.id}: {worst.why}" if worst.why else ""
    return (
        f"No instance of {service} is healthy ({counts}{reason}). Fix the failing health checks, "
        "or wait for an instance to recover."
    )


def _kind(record: Record) -> str:
    is_drained = record.health == "draining" or record.instance.weight == 0
    return "drained" if is_drained else record.health
