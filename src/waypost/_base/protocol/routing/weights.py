"""The weight of an instance, from which every balancer and API computes its calls.

It is the registered weight, except that the state "warning" lowers it to Consul's
``Weights.Warning``. Only Consul's API can register that second weight. It is stored in the JSON
object under ``NOTES_KEY``, which omits the default of 1.
"""

from contextlib import suppress
from functools import lru_cache
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._base.decoding import UNDECODABLE
from waypost.model import NOTES_KEY, Instance, Record

# A warning weight of 0 means a very small chance, as in an SRV record (RFC 2782). The instance is
# not drained, so a service whose instances all have a warning still gets its calls.
_LIGHTEST: Final = 0.001


class _Notes(msgspec.Struct):
    warning: int = 1


def effective_weight(record: Record) -> float:
    """Return the weight that applies in the instance's current state, which is 0 if drained."""
    instance = record.instance
    weight = 1.0 if instance.weight is None else instance.weight
    if record.health != "warning":
        return weight
    # A warning never raises a weight, which an operator may have lowered.
    return min(weight, max(float(warning_weight(instance)), _LIGHTEST))


def is_lowered(record: Record) -> bool:
    """Return True if an instance's effective weight is below its registered weight."""
    weight = record.instance.weight
    return effective_weight(record) < (1.0 if weight is None else weight)


def warning_weight(instance: Instance) -> int:
    notes = instance.meta.get(NOTES_KEY)
    return 1 if notes is None else _warning_in(notes)


@lru_cache(1_024)
def _warning_in(notes: str) -> int:
    try:
        warning = msgspec.json.decode(notes, type=_Notes).warning
    except UNDECODABLE:  # A provider may use the key for something else.
        return 1
    return warning if 0 <= warning < 2**31 else 1


def with_warning_weight(instance: Instance, weight: int) -> Instance:
    if weight == warning_weight(instance):
        return instance

    notes: dict[str, object] = {}
    with suppress(*UNDECODABLE):
        notes = msgspec.json.decode(instance.meta.get(NOTES_KEY, "{}"), type=dict[str, object])
    encoded = msgspec.json.encode(notes | {"warning": weight}).decode()
    return replace(instance, meta=instance.meta | {NOTES_KEY: encoded})


def with_effective_weight(record: Record, weight: int) -> Record:
    """Return a record with this effective weight, which its warning does not lower again."""
    instance = replace(record.instance, weight=float(weight))
    if record.health == "warning":
        instance = with_warning_weight(instance, weight)
    return replace(record, instance=instance)
