"""Record what an API adds to the instances that it shows, so that a registration can undo it.

When an API lists an instance for clients, it adds metadata, such as the version and the zone (see
``facts``). It may also replace the weight that the provider registered with an equivalent weight,
which makes clients follow the traffic split.

Some tools read an instance from a listing, change one field and register the result. The additions
would then be stored and become outdated. A listing therefore records its changes in the metadata,
separated by commas. For example::

    "waypost-added": "version,zone,Tags,weights:30:1:1"

This value says that the listing has added the keys "version" and "zone" and a Consul tag, and that
it shows the weight 30 instead of the registered weights 1 and 1. Consul has two weights, of which
the second applies to an instance with a warning. Other APIs record only one.
"""

from collections.abc import Mapping
from typing import Final

from waypost._base.protocol.overrides import weight_in
from waypost.model._limits import PORTS_MAX

ADDED_KEY: Final = "waypost-added"  # The metadata key whose items record what a listing has added.

# The items that stand for added tags and added tagged addresses in Consul.
TAGS_ITEM: Final = "Tags"
URLS_ITEM: Final = "TaggedAddresses"

_WEIGHTS_PREFIX: Final = "weights:"  # The prefix of the item `weights:LISTED:REGISTERED`.
PORT_PREFIX: Final = "port."  # The prefix of the metadata key for a named port.

# The prefixes of the keys that a listing can add. Nacos adds "kind", which holds the protocol.
_REMOVABLE_PREFIXES: Final = ("version", "zone", "weight", "secure", "kind", PORT_PREFIX, ADDED_KEY)


# Recording additions in a listing


def record_additions(meta: Mapping[str, str | None], *new_items: str) -> dict[str, str]:
    """Return a dict with only ``ADDED_KEY``: its value in ``meta``, plus the non-empty items."""
    items = [meta.get(ADDED_KEY), *new_items]
    return {ADDED_KEY: ",".join(item for item in items if item)}


def equivalent_weight_meta(
    meta: Mapping[str, str | None], listed_weight: int, *registered_weights: float
) -> dict[str, str]:
    """Return the metadata to add to a listing that shows another weight than the registered one.

    Call this function after all other additions, because ``weights_to_restore`` looks for the
    weights only in the last item.
    """
    weights = ":".join(map(str, (listed_weight, *registered_weights)))
    return {"weight": str(listed_weight)} | record_additions(meta, _WEIGHTS_PREFIX + weights)


def default_weight_meta(meta: Mapping[str, str | None]) -> dict[str, str]:
    """Return the metadata to add to a listing that must state a weight, which is 1 by default."""
    if "weight" in meta:
        return {}
    return {"weight": "1"} | record_additions(meta, "weight")


# Undoing additions in a registration


def added_items(meta: Mapping[str, str]) -> list[str]:
    # The limit bounds the work for a value that has not been validated.
    return meta.get(ADDED_KEY, "").split(",", 2 * PORTS_MAX)


def without_additions(meta: dict[str, str]) -> dict[str, str]:
    if ADDED_KEY not in meta:
        return meta

    added = {ADDED_KEY, *added_items(meta)}
    if _has_listed_weight(meta):
        added.add("weight")

    # A client can name any key as added, but must not remove those that an API or a sync relies on.
    removable = {key for key in added if key.startswith(_REMOVABLE_PREFIXES)}
    return {key: text for key, text in meta.items() if key not in removable}


def _has_listed_weight(meta: dict[str, str]) -> bool:
    """Return True if a listing has replaced the key "weight", and the client has not changed it."""
    return bool(weights_to_restore(weight_in(meta), meta))


def weights_to_restore(sent_weight: float | None, meta: Mapping[str, str | None]) -> list[float]:
    """Return the registered weights of an instance that was copied from a listing.

    With the item ``weights:30:2``, the result is ``[2.0]`` if the client has sent the listed weight
    30 or no weight. If the client has chosen another weight, or the metadata has no valid item,
    there is nothing to restore and the result is empty.
    """
    _, _, last_item = (meta.get(ADDED_KEY) or "").rpartition(",")
    if not last_item.startswith(_WEIGHTS_PREFIX):
        return []

    try:
        numbers = last_item.removeprefix(_WEIGHTS_PREFIX).split(":", maxsplit=2)
        listed, *registered = map(float, numbers)
    except ValueError:
        return []

    are_valid = all(0 <= weight < 2**31 for weight in registered)
    is_unchanged = sent_weight in (None, listed)
    return registered if are_valid and is_unchanged else []
