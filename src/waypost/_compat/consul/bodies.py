"""Decode the JSON bodies of Consul requests as leniently as Consul does.

The field names of a form are lowercase and have no underscores. A client may write the names in any
case or in snake_case, and may send null for an absent field. A body is therefore normalized before
msgspec converts it to its form:

    {"ServiceID": "web", "check_id": "ping", "Notes": null}     as sent
    {"serviceid": "web", "checkid": "ping"}                     normalized

Unknown fields are ignored, and values of the wrong type are rejected. JSON values have the type
``Any`` here, because their structure is only known at run time.
"""

from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final, NamedTuple, cast, get_args, get_origin

import msgspec
from msgspec import structs

from waypost._base.decoding import UNDECODABLE
from waypost._base.protocol.durations import parse_go_duration
from waypost._base.protocol.field_limits import validate_json_size
from waypost._compat.consul.errors import ConsulError
from waypost.model._limits import ITEMS_MAX

# The largest value of Consul's indexes and flags, which are unsigned 64-bit integers.
UINT64_MAX: Final = 2**64 - 1

# Alternative field names, each with the name that the forms use.
ALIASES: Final = {"args": "scriptargs"}

# A duration in JSON, which is a Go duration string or a number of nanoseconds.
Span = str | int | float

# A function that normalizes the field names in a JSON value and drops its nulls.
_Normalizer = Callable[[Any], Any]

# The normalized name of all unknown fields. No form has such a field, so msgspec ignores it.
_UNKNOWN_FIELD: Final = ""

# The maximum number of cached layouts for one form. Each client library needs a few.
_LAYOUTS_MAX: Final = 64

# The longest list of field names whose layout is cached, measured by the length of its `repr`. This
# limits both the length and the number of the names. The largest form needs about 600.
_LAYOUT_CHARS_MAX: Final = 1_024


def decode[T](content: bytes, form: type[T], prefix: str = "Request decode failed") -> T:
    """Decode a JSON body into ``form``, or raise a 400 error that starts with ``prefix``."""
    if not content.strip():
        raise ConsulError(400, f"{prefix}: EOF")
    validate_json_size(content)

    try:
        raw = msgspec.json.decode(content)
    except UNDECODABLE as error:
        raise ConsulError(400, f"{prefix}: {error}") from None

    normalize = _normalizer_for(cast("Any", form))
    try:
        return msgspec.convert(normalize(raw), form)
    except msgspec.ValidationError as error:
        raise ConsulError(400, f"{prefix}: json: {error}") from None


def read_ns(value: Span | None) -> int:
    """Convert a JSON duration (a Go duration string, a number or null) to nanoseconds."""
    if value is None or value == "":
        return 0
    return parse_go_duration(value) if isinstance(value, str) else int(value)


@cache  # Inspecting the types takes about 100 times longer than converting a body.
def _normalizer_for(annotation: Any) -> _Normalizer:
    """Return the function that normalizes the JSON values for a type, such as ``list[str]``."""
    if get_origin(annotation) is list:
        (item_type,) = get_args(annotation)
        return partial(_normalize_list, _normalizer_for(item_type))
    if get_origin(annotation) is dict:
        _, value_type = get_args(annotation)
        return partial(_normalize_dict, _normalizer_for(value_type))

    # A form may appear by itself, or in a union such as ``CheckForm | None``.
    for member in (annotation, *get_args(annotation)):
        if isinstance(member, type) and issubclass(member, msgspec.Struct):
            return _FormNormalizer(member).normalize
    return _unchanged


def _normalizer_for_field(field: structs.FieldInfo) -> _Normalizer:
    """Return the function that normalizes a field, and that limits its size if necessary.

    The limit applies to a list or a map whose items must be normalized too. Each of those items
    takes microseconds to process, and a body could have 50,000 of them.
    """
    normalize = _normalizer_for(field.type)
    if get_origin(field.type) not in (list, dict):
        return normalize
    item_type = get_args(field.type)[-1]  # For a map, this is the type of the values.
    has_nested_items = _normalizer_for(item_type) is not _unchanged
    if not has_nested_items:
        return normalize

    def normalize_with_limit(raw: Any) -> Any:
        if raw.__class__ in (list, dict) and len(raw) > ITEMS_MAX:
            raise ConsulError(
                400,
                f"The field {field.name} has {len(raw)} entries, but the limit is {ITEMS_MAX}. "
                "Shorten it.",
            )
        return normalize(raw)

    return normalize_with_limit


def _unchanged(raw: Any) -> Any:
    return raw


def _normalize_list(normalize_item: _Normalizer, raw: Any) -> Any:
    if raw.__class__ is not list:
        return raw  # msgspec reports the wrong type.
    if normalize_item is _unchanged and None not in raw:
        return raw
    return [normalize_item(item) for item in raw if item is not None]


def _normalize_dict(normalize_value: _Normalizer, raw: Any) -> Any:
    """Normalize the values of a map. Its keys are data and not field names, so they are kept."""
    if raw.__class__ is not dict:
        return raw
    if normalize_value is _unchanged and None not in raw.values():
        return raw
    return {key: normalize_value(value) for key, value in raw.items() if value is not None}


class _Layout(NamedTuple):
    """How to normalize the JSON objects that have the same field names in the same order.

    For the names ``("Name", "Color", "Check")`` in a service definition, ``names`` is
    ``["name", _UNKNOWN_FIELD, "check"]``, and ``nested`` has only the field "check".
    """

    names: list[str]  # The normalized name for each name that the client has sent.
    # The fields whose values must be normalized too, each with its function.
    nested: list[tuple[str, _Normalizer]]


class _FormNormalizer:
    """Normalizes the JSON objects for one form.

    A client library sends the same field names in every request. To save time, the names are
    normalized once, and the result is cached as a ``_Layout``.
    """

    def __init__(self, form: Any) -> None:
        self._normalizers = {
            field.name: _normalizer_for_field(field) for field in structs.fields(form)
        }
        # The field that each normalized name or alias sets.
        self._fields = {name: name for name in self._normalizers}
        for alias, name in ALIASES.items():
            if name in self._normalizers:
                self._fields[alias] = name
        self._layouts: dict[tuple[str, ...], _Layout] = {}

    def normalize(self, raw: Any) -> Any:
        if raw.__class__ is not dict:
            return raw
        if None in raw.values():
            raw = {name: value for name, value in raw.items() if value is not None}

        sent_names = tuple(raw)
        layout = self._layouts.get(sent_names)
        if layout is None:
            layout = self._build_layout(sent_names)
            self._cache_layout(sent_names, layout)

        normalized = dict(zip(layout.names, raw.values(), strict=False))
        for name, normalize_value in layout.nested:
            normalized[name] = normalize_value(normalized[name])
        return normalized

    def _build_layout(self, sent_names: tuple[str, ...]) -> _Layout:
        names = [
            self._fields.get(name.lower().replace("_", ""), _UNKNOWN_FIELD) for name in sent_names
        ]
        present = set(names)
        nested = [
            (name, normalize)
            for name, normalize in self._normalizers.items()
            if name in present and normalize is not _unchanged
        ]
        return _Layout(names, nested)

    def _cache_layout(self, sent_names: tuple[str, ...], layout: _Layout) -> None:
        """Cache a layout. Clients choose the names, so the size of the cache is limited."""
        if len(repr(sent_names)) > _LAYOUT_CHARS_MAX:
            return
        if len(self._layouts) >= _LAYOUTS_MAX:
            self._layouts.clear()
        self._layouts[sent_names] = layout
