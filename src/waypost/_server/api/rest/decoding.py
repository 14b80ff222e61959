"""Decode a JSON request body, and turn the errors of msgspec into messages that name the field."""

import re
from typing import Any, Final, Literal, get_args, get_origin, get_type_hints

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.protocol.field_limits import validate_json_size
from waypost._server.api.http_server.validation import listed
from waypost._server.api.rest.bodies import Batch
from waypost.errors import Invalid, did_you_mean, none_of

_NAME_CHARS_SHOWN: Final = 80

# The messages of msgspec that ``_field_error`` rewords.
_MISSING = re.compile(r"Object missing required field `(?P<name>.*)`")
_UNKNOWN = re.compile(r"Object contains unknown field `(?P<name>.*)`", re.DOTALL)
_WRONG_VALUE = re.compile(r"Invalid (?:enum )?value '(?P<value>.*)'", re.DOTALL)
_WRONG_TYPE = re.compile(r"Expected `(?P<wanted>[^`]*)`, got `(?P<sent>\w+)`")
_BEYOND_LIMIT = re.compile(
    r"Expected `(?P<type>\w+)`(?P<length> of length)? (?P<relation>[<>]=?) (?P<limit>\S+)"
)
_WRONG_PATTERN = re.compile(r"Expected `str` matching regex (?P<pattern>.*)", re.DOTALL)
_TYPE_NAMES: Final = {
    "int": "an integer",
    "float": "a number",
    "str": "a string",
    "bool": "a boolean",
    "array": "an array",
    "object": "an object",
}
_RELATIONS: Final = {"<=": "at most", "<": "less than", ">=": "at least", ">": "more than"}
_UNITS: Final = {"str": "characters", "array": "items", "object": "entries"}


def decode[T: msgspec.Struct](body: bytes, kind: type[T]) -> T:
    """Decode a JSON body as ``kind``. Raise ``Invalid`` with the offending field on failure."""
    validate_json_size(body)
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.ValidationError as error:
        raise _field_error(str(error), kind) from None
    except RecursionError:
        raise Invalid("The request body is nested too deeply.", field="body") from None
    except UNDECODABLE as error:
        why = str(error).removeprefix("JSON is malformed: ")
        message = f"The request body is not valid JSON: {why}. Send a JSON object in UTF-8."
        raise Invalid(message, field="body") from None


def _field_error(message: str, kind: type[msgspec.Struct]) -> Invalid:
    """Reword a msgspec error, such as "Expected `int`, got `str` - at `$.port`"."""
    text, is_key, path = message.partition(" - at `key` in `$")
    if not is_key:
        text, _, path = message.partition(" - at `$")
    path = path.rstrip("`").lstrip(".")  # The path is empty for the top-level object.

    if missing := _MISSING.fullmatch(text):
        field = f"{path}.{missing['name']}".lstrip(".")
        return Invalid(f"The field {field!r} is required.", field=field)

    if unknown := _UNKNOWN.fullmatch(text):
        return _unknown_field_error(unknown["name"], path, kind)

    field = path or "body"
    wrong = _WRONG_VALUE.fullmatch(text)
    allowed = get_args(_type_at(path, kind)) if wrong else ()
    if wrong and allowed:
        why = none_of(wrong["value"], sorted(allowed))
        return Invalid(f"The field {field!r} is invalid. {why}", field=field)

    subject = f"The field {field!r}" if path else "The request body"
    if is_key:
        subject = f"A key in the field {field!r}"
    return Invalid(f"{subject} {_problem_and_fix(text, field)}", field=field)


def _problem_and_fix(text: str, field: str) -> str:
    """Describe a value that msgspec has rejected with ``text``, as in "is too large. Use ..."."""
    if wrong := _WRONG_TYPE.fullmatch(text):
        wanted = " or ".join(_TYPE_NAMES.get(each, each) for each in wrong["wanted"].split(" | "))
        sent = "a decimal number" if wrong["sent"] == "float" else wrong["sent"]
        return f"is {_TYPE_NAMES.get(sent, sent)}. Use {wanted}."

    if beyond := _BEYOND_LIMIT.fullmatch(text):
        is_above = beyond["relation"].startswith("<")
        limit = f"{_RELATIONS[beyond['relation']]} {beyond['limit'].removesuffix('.0')}"
        if not beyond["length"]:
            unit = " milliseconds" if re.search(r"_ms(\[\d+\])?$", field) else ""
            return f"is too {'large' if is_above else 'small'}. Use {limit}{unit}."
        if limit == "at least 1":
            return "is empty. Give it a value."
        unit = _UNITS.get(beyond["type"], "bytes")
        return f"is too {'long' if is_above else 'short'}. Use {limit} {unit}."

    if mismatch := _WRONG_PATTERN.fullmatch(text):
        return f"has the wrong format. Use a string that matches {mismatch['pattern']}."
    return f"is invalid. {text.replace('`', '').rstrip('.')}. See /openapi.json for valid values."


def _unknown_field_error(name: str, path: str, kind: type[msgspec.Struct]) -> Invalid:
    """Return the error for an unknown field in the object at ``path``, with the valid fields."""
    field = f"{path}.{name[:_NAME_CHARS_SHOWN]}".lstrip(".")
    known: tuple[str, ...] = getattr(_type_at(path, kind), "__struct_fields__", ())
    if not known:
        return Invalid(f"Unknown field {field!r}. See /openapi.json.", field=field)
    hint = did_you_mean(name, known)
    return Invalid(
        f"Unknown field {field!r}. The valid fields are: {listed(known)}.{hint}", field=field
    )


def _type_at(path: str, kind: Any) -> Any:
    """Return the type at a path such as ``checks[0].kind``, or None if the type is unknown.

    The type is unknown inside a batch, whose items have several types.
    """
    for name in re.findall(r"[a-z]\w*", path):  # The pattern skips indexes such as "[0]".
        if kind is Batch or name not in getattr(kind, "__struct_fields__", ()):
            return None
        kind = _element_type(get_type_hints(kind)[name])
    return kind


def _element_type(kind: Any) -> Any:
    """Unwrap unions and collections. For example, ``tuple[Check, ...] | None`` gives ``Check``."""
    while get_origin(kind) not in (None, Literal):
        inner = [argument for argument in get_args(kind) if argument not in (type(None), ...)]
        kind = inner[-1]  # For a dict, this is the type of the values.
    return kind
