"""Read and write the metadata through which the instances of other APIs take part in a split.

These APIs have no field for the version, so the metadata key ``version`` sets it.

Consul and Nacos have one weight per instance, so a split replaces that weight in their lists. Some
tools read an instance, change one field and register the result. The listed instance therefore has
a note in its metadata, from which such a registration gets its own weight back. For the same
reason, a spare (see ``_protocol.preference``) has a mark that explains why it looks unhealthy.
"""

from collections.abc import Mapping
from typing import Final

from waypost.model._limits import TEXT_CHARS_MAX

NOTE_KEY: Final = "waypost-split-weight"
"""The metadata key of the note. Its value is the listed weight, followed by the own weights."""
SPARE_KEY: Final = "waypost-split-spare"
"""The mark of a spare, which is a metadata key in Eureka and Nacos, and a check id in Consul."""


def version_in(meta: Mapping[str, str]) -> str:
    """Return the version in an instance's metadata, or "" if it is missing or invalid."""
    version = meta.get("version", "")
    return version if len(version) <= TEXT_CHARS_MAX and version.isprintable() else ""


def note_of(listed: int, *own: float) -> str:
    """Return the note for an instance that is listed with another weight than its own."""
    return ",".join(map(str, (listed, *own)))


def own_weights(weight: float | None, meta: Mapping[str, str | None] | None) -> list[float]:
    """Return the own weights in an instance's note.

    The result is empty if there is no valid note, or if the client has changed the listed weight.
    """
    try:
        listed, *own = map(float, ((meta or {}).get(NOTE_KEY) or "").split(","))
    except ValueError:
        return []
    return own if listed == weight and all(0 <= each < 2**31 for each in own) else []
