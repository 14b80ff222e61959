"""Read and write the metadata through which the instances of other APIs take part in a split.

Consul and Nacos have one weight per instance, so the equivalent weight replaces it in their lists.
Some tools read an instance, change one field and register the result. The listed instance therefore
has a note in its metadata, from which such a registration gets its own weight back.
"""

from collections.abc import Mapping
from typing import Final

NOTE_KEY: Final = "waypost-split-weight"
"""The metadata key of the note. Its value is the listed weight, followed by the own weights."""
SPARE_KEY: Final = "waypost-split-spare"
"""The mark of a spare, which explains why Eureka lists it as ``UNKNOWN``."""


def listed_meta(listed: int, *own: float) -> dict[str, str]:
    """Return the extra metadata of an instance that is listed with an equivalent weight."""
    return {"weight": str(listed), NOTE_KEY: ",".join(map(str, (listed, *own)))}


def own_meta(meta: dict[str, str]) -> dict[str, str]:
    """Remove the pairs of ``listed_meta``, except for a weight that the client has changed."""
    if NOTE_KEY not in meta:
        return meta
    listed = "weight", meta[NOTE_KEY].partition(",")[0]
    return {key: value for key, value in meta.items() if key != NOTE_KEY and (key, value) != listed}


def own_weights(weight: float | None, meta: Mapping[str, str | None] | None) -> list[float]:
    """Return the own weights in an instance's note.

    The result is empty if there is no valid note, or if the client has changed the listed weight.
    """
    try:
        listed, *own = map(float, ((meta or {}).get(NOTE_KEY) or "").split(","))
    except ValueError:
        return []
    return own if listed == weight and all(0 <= each < 2**31 for each in own) else []
