"""Format entries and their values as TOML."""

from typing import Any

from msgspec.structs import replace

from waypost._application.entries import calls_table, table_of
from waypost._application.tables import values_of
from waypost._protocol.calls.call_settings import CallSettings
from waypost._protocol.native.declarations import Entry, EntryKey, key_text, quoted


def entry_text(key: EntryKey, entry: Entry) -> str:
    """Format an entry as a table of TOML."""
    values = values_of(table_of(entry))
    heading = f"[{key_text(key)}]"
    return "\n".join([heading, *_lines_of(values)])


def calls_text(calls: CallSettings) -> str:
    """Format call settings on one line, as a file spells them."""
    values = dict[str, Any]()
    if calls.mtls:
        values["mtls"] = "enforced"

    table = calls_table(replace(calls, mtls=None))
    values |= values_of(table)
    return ", ".join(_lines_of(values)) or "defaults"


def line_text(key: tuple[str, ...], value: object) -> str:
    """Format a key and its value as a line of TOML."""
    return f"{key_text(key)} = {value_text(value)}"


def value_text(value: Any) -> str:
    """Format a value of TOML on one line."""
    if isinstance(value, str):
        return quoted(value)

    if isinstance(value, bool):
        return "true" if value else "false"

    if isinstance(value, int | float):
        return repr(value).removesuffix(".0")

    if hasattr(value, "items"):
        pairs = ", ".join(_lines_of(value))
        return f"{{ {pairs} }}" if pairs else "{}"

    items = ", ".join(value_text(item) for item in value)
    return f"[{items}]"


def _lines_of(values: dict[str, Any]) -> list[str]:
    return [line_text((key,), value) for key, value in values.items()]
