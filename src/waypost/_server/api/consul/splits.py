"""Show a service's split as the weights in its health and catalog lists.

The split applies to the entries that a query selects, so a query for one tag or one id finds the
same instances as without a split. Many clients ignore weights, so ``?passing`` omits the entries
with a weight of 0. All other queries list them, with their true checks.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from waypost._protocol.preference import Claim, Preference, claim_of
from waypost._protocol.routing import RoutingRule
from waypost._server.api.consul.catalog_view import ServiceEntry
from waypost._server.api.consul.filters import Datum
from waypost._server.interop.split_meta import NOTE_KEY, note_of
from waypost._server.registry.reads.split_weights import weights_of
from waypost._server.runtime.chunking import cooperatively, in_slices, json_array
from waypost.model import InstanceId, is_resolvable


async def encode_split(
    rule: RoutingRule, entries: Iterable[Datum | None], *, omits_unused: bool
) -> list[bytes]:
    """Encode entries as a JSON array with the weights of a split, skipping those that are None."""
    # Store the entries as JSON, because freeing many dicts at once blocks the event loop.
    encoded, usable, preference = list[bytes](), list[tuple[Claim, float]](), Preference(rule)
    async for entry in cooperatively(entries):
        if entry is None:
            continue
        encoded.append(msgspec.json.encode(entry))
        if isinstance(entry, ServiceEntry):
            record = entry.record
            own = _fields(entry)[0]["Warning" if record.health == "warning" else "Passing"]
            preference.add(record)
            usable.append((claim_of(record), own * is_resolvable(record)))
    candidates = [
        (claim[0], own if preference.uses(claim) else 0)
        async for claim, own in cooperatively(usable)
    ]
    weights = await in_slices(weights_of(rule, candidates))
    if weights is None:
        return await json_array(encoded)
    return await json_array(
        _with_weight(each, weight) if weight or not omits_unused else b""
        for each, weight in zip(encoded, weights, strict=True)
    )


def reweighted(
    entry: Datum | None, weights: Mapping[tuple[str, InstanceId], int], *, omits_unused: bool
) -> Datum | None:
    """Return an entry with the weight that it has among sites with different splits."""
    if not isinstance(entry, ServiceEntry):
        return entry
    record = entry.record
    weight = weights.get((record.site, record.instance.id))
    if weight is None:
        return entry
    if omits_unused and not weight:
        return None
    record = replace(record, instance=replace(record.instance, weight=float(weight)))
    return ServiceEntry(
        record, msgspec.json.decode(_with_weight(msgspec.json.encode(entry), weight))
    )


def _fields(entry: Datum) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the weights and the metadata of a health entry or a catalog entry."""
    if "Service" in entry:
        return entry["Service"]["Weights"], entry["Service"]["Meta"]
    return entry["ServiceWeights"], entry["ServiceMeta"]


def _with_weight(encoded: bytes, weight: int) -> bytes:
    entry = msgspec.json.decode(encoded)
    weights, meta = _fields(entry)
    meta[NOTE_KEY] = note_of(weight, weights["Passing"], weights["Warning"])
    weights["Passing"] = weights["Warning"] = weight
    return msgspec.json.encode(entry)
