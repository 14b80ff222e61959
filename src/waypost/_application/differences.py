"""Show the differences between a configuration and the registry, as text or as JSON."""

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from waypost._application.files import line_text
from waypost._application.tables import table_of, values_of
from waypost._protocol.native.commands import Apply
from waypost._protocol.native.configuration import ConfigurationResult
from waypost._protocol.native.declarations import Entry, EntryChange, key_text

_SIGNS: Final = {"add": "+", "change": "~", "take": "~", "remove": "-", "stale": "?", "keep": "="}
_VERBS: Final = {
    "add": ("to add", "added"),
    "change": ("to change", "changed"),
    "take": ("to take over", "taken over"),
    "remove": ("to remove", "removed"),
}
_LOSSES: Final = {
    "identities": "revokes its tokens and deregisters its instances",
    "trust": "ends the tokens, instances and locks of its workloads",
}


def as_json(wanted: Apply, result: ConfigurationResult) -> list[dict[str, object]]:
    """Describe each entry that differs, with its old and new table."""
    old, new = result.stored.entries(), wanted.entries()
    return [
        {
            "action": change.action,
            "kind": change.kind,
            "name": change.name,
            "old": _values(old[change.key]) if change.key in old else None,
            "new": _values(new[change.key]) if change.key in new else None,
            "other_source": change.owner and change.owner.name,
        }
        for change in result.changes
        if change.action != "keep"
    ]


def as_lines(wanted: Apply, result: ConfigurationResult, *, is_done: bool) -> Iterator[str]:
    """Describe each entry that differs or has another source, and then count the changes."""
    old, new = result.stored.entries(), wanted.entries()
    for change in result.changes:
        if change.action == "keep" and change.owner is None:
            continue
        note = _note(change, wanted.namespace)
        yield f"{_SIGNS[change.action]} [{key_text(change.key)}]" + (note and f"  # {note}")
        if change.action in ("add", "change", "remove"):
            before, after = _lines(old.get(change.key)), _lines(new.get(change.key))
            for key in before | after:
                if before.get(key) != after.get(key):
                    sides = ("-", before), ("+", after)
                    yield from (f"{sign}     {side[key]}" for sign, side in sides if key in side)
            if change.action == "change" and before == after:
                yield "~     # The URL in a webhook's environment variable has changed."
    counts = Counter[str](change.action for change in result.changes)
    parts = [f"{counts[each]} {verbs[is_done]}" for each, verbs in _VERBS.items() if counts[each]]
    summary = ", ".join(parts) or "No changes"
    unchanged = "1 entry is" if counts["keep"] == 1 else f"{counts['keep']} entries are"
    scope = wanted.namespace and f" in the namespace {wanted.namespace}"
    yield f"{summary}. {unchanged} unchanged. The source is {wanted.source!r}{scope}."


def _note(change: EntryChange, namespace: str) -> str:
    owner = change.owner
    match change.action:
        case "remove":
            return _LOSSES.get(change.kind, "")
        case "stale" if owner is not None and owner.namespace != namespace:
            option = f"--namespace {owner.namespace or '/'}"
            return f"not in the files, but --prune removes it only with {option}"
        case "stale" if owner is not None:
            return f"not in the files, but only {owner.identity} or an admin can prune it"
        case "stale":
            return "no longer in the files; --prune removes it"
        case _ if owner is not None:
            relation = "belongs to" if change.action == "keep" else "taken over from"
            return f"{relation} {owner.name!r}, applied by {owner.identity or 'anyone'}"
        case _:
            return "only its source changes" if change.action == "take" else ""


def _values(entry: Entry) -> dict[str, Any]:
    return values_of(table_of(entry))


def _lines(entry: Entry | None) -> dict[tuple[str, ...], str]:
    """Return one line for each value of an entry, including those of its inner tables."""
    flat = dict[tuple[str, ...], object]()
    for key, value in ({} if entry is None else _values(entry)).items():
        if hasattr(value, "items") and value:
            flat |= {(key, inner): each for inner, each in value.items()}
        else:
            flat[key,] = value
    return {key: line_text(key, value) for key, value in flat.items()}
