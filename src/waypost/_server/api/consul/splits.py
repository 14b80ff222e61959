"""Show a service's split as the weights in its health and catalog lists.

The split applies to the entries that a query selects, so a query for one tag or one id finds the
same instances as without a split. Many clients ignore weights, so ``?passing`` omits the entries
with a weight of 0. All other health queries list a spare with a critical check. The catalog has no
health, so it lists a spare as it lists a failed instance.
"""

from collections.abc import Iterable, Mapping
from itertools import starmap
from typing import Any

import msgspec
from msgspec.structs import replace

from waypost._protocol.preference import Claim, Preference, claim_of
from waypost._protocol.routing import RoutingRule
from waypost._server.api.consul.catalog_view import ServiceEntry, spare_check
from waypost._server.api.consul.filters import Datum, Test
from waypost._server.catalog.rows import Row, pack, unpack
from waypost._server.interop.split_meta import NOTE_KEY, note_of
from waypost._server.registry.namespaces import Namespace
from waypost._server.registry.reads.split_weights import weights_of
from waypost._server.runtime.chunking import cooperatively, in_slices, json_array
from waypost.model import InstanceId, Record, is_resolvable


async def encode_split(
    rule: RoutingRule,
    entries: Iterable[Datum | None],
    test: Test,
    namespace: Namespace,
    *,
    omits_unused: bool,
) -> list[bytes]:
    """Encode entries as a JSON array with the weights of a split, skipping those that are None.

    The entries have passed ``test``, which a spare must pass again with its critical check.
    """
    # Store the entries as JSON, because freeing many dicts at once blocks the event loop.
    encoded, usable, preference = list[bytes](), list[tuple[Claim, float]](), Preference(rule)
    rows: list[Row] = []
    async for entry in cooperatively(entries):
        if entry is None:
            continue
        encoded.append(msgspec.json.encode(entry))
        if isinstance(entry, ServiceEntry):
            record = entry.record
            own = _fields(entry)[0]["Warning" if record.health == "warning" else "Passing"]
            preference.add(record)
            rows.append(pack(record))
            usable.append((claim_of(record), own * is_resolvable(record)))
    candidates = [
        (claim[0], own if preference.uses(claim) else 0)
        async for claim, own in cooperatively(usable)
    ]
    weights = await in_slices(weights_of(rule, candidates))
    if weights is None:
        return await json_array(encoded)

    def listed(entry: bytes, row: Row, weight: int) -> bytes:
        if not weight and omits_unused:
            return b""
        if not weight and preference.is_spare(record := unpack(row)):
            entry = _as_spare(entry, record, test, namespace)
        return entry and _with_weight(entry, weight)

    return await json_array(starmap(listed, zip(encoded, rows, weights, strict=True)))


def reweighted(
    entry: Datum | None,
    weights: Mapping[tuple[str, InstanceId], int],
    test: Test,
    namespace: Namespace,
) -> Datum | None:
    """Return an entry with the weight that it has among sites with different splits."""
    if not isinstance(entry, ServiceEntry):
        return entry
    record = entry.record
    weight = weights.get((record.site, record.instance.id))
    if weight is None:
        return entry
    encoded = msgspec.json.encode(entry)
    if not weight and not (encoded := _as_spare(encoded, record, test, namespace)):
        return None
    record = replace(record, instance=replace(record.instance, weight=float(weight)))
    return ServiceEntry(record, msgspec.json.decode(_with_weight(encoded, weight)))


def _as_spare(encoded: bytes, record: Record, test: Test, namespace: Namespace) -> bytes:
    """Add the check of a spare to a health entry. Return b"" if the entry then fails ``test``."""
    entry = msgspec.json.decode(encoded)
    if "Checks" not in entry:
        return encoded
    entry["Checks"].append(spare_check(record, namespace))
    return msgspec.json.encode(entry) if test(entry) else b""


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
