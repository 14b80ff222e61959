"""Reduce the audit log to one namespace, for a viewer of that namespace."""

from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec

from waypost._base.protocol.json_views import AUDIT_GAPS
from waypost._base.protocol.native.applications import environment_of
from waypost._base.protocol.native.declarations import NAMED_KINDS
from waypost._server.registry.auth.visible_identities import VisibleIdentities
from waypost.model import namespace_of

_WITNESS_FIELDS: Final = ("decided_by", "named_witnesses")


def excerpt(
    chunks: Iterable[bytes], namespace: str, identities: VisibleIdentities
) -> Iterator[bytes]:
    """Yield the writes to a namespace's services, keys and applications, in nonempty chunks."""
    for chunk in chunks:
        lines = list[dict[str, Any]]()
        for text in chunk.splitlines():
            line = msgspec.json.decode(text)
            line["did"] = _actions_in(line["did"], namespace, identities)
            if line["did"]:
                if not identities.shows(line["by"]):
                    line |= {"by": identities.name_of(line["by"]), "address": ""}
                lines.append(line)
        if lines:
            yield msgspec.json.Encoder().encode_lines(lines)


def _actions_in(
    actions: list[dict[str, Any]], namespace: str, identities: VisibleIdentities
) -> list[dict[str, Any]]:
    shown = list[dict[str, Any]]()
    for action in actions:
        if "operations" in action:
            if operations := _actions_in(action["operations"], namespace, identities):
                shown.append(action | {"operations": operations})
        elif action["what"] == AUDIT_GAPS or _namespace_of(action) == namespace:
            for field in _WITNESS_FIELDS:
                if field in action:
                    action[field] = [identities.name_of(name) for name in action[field]]
            shown.append(action)
    return shown


def _namespace_of(action: dict[str, Any]) -> str:
    """Return the namespace that an action is about, or "" if that is none or the whole cluster."""
    if "entry" in action:  # An example is 'services."staging/orders"'.
        kind, _, name = action["entry"].partition(".")
        return namespace_of(name.strip('"')) if kind in NAMED_KINDS else ""
    if "deploy" in action:
        return environment_of(action["source"])
    return namespace_of(action.get("service") or action.get("key", ""))
