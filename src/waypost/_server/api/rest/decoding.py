"""Decode a JSON request body, and turn the errors of msgspec into messages that name the field."""

import re
from typing import Any, Final, Literal, TypeVar, get_args, get_origin, get_type_hints

import msgspec

from waypost._protocol.field_limits import validate_json_size
from waypost._server.api.http_server.requests import listed
from waypost._server.api.rest.bodies import Batch
from waypost.errors import Invalid, did_you_mean, none_of

_STRUCT = TypeVar("_STRUCT", bound=msgspec.Struct)
_NAME_CHARS_SHOWN: Final = 80

# The messages of msgspec that ``_field_error`` rewords.
_MISSING = re.compile(r"Object missing required field `(?P<name>.*)`")
_UNKNOWN = re.compile(r"Object contains unknown field `(?P<name>.*)`", re.DOTALL)
_WRONG_VALUE = re.compile(r"Invalid (?:enum )?value '(?P<value>.*)'", re.DOTALL)


def decode(body: bytes, kind: type[_STRUCT]) -> _STRUCT:
    """Decode a JSON body as ``kind``. Raise ``Invalid`` with the offending field on failure."""
    validate_json_size(body)
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.ValidationError as error:
        raise _field_error(str(error), kind) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Invalid(f"The request body is not valid JSON. {error}.", field="body") from None
    except RecursionError:
        raise Invalid("The request body is nested too deeply.", field="body") from None


def _field_error(message: str, kind: type[msgspec.Struct]) -> Invalid:
    """Reword a msgspec error, such as "Expected `int`, got `str` - at `$.port`"."""
    text, _, path = message.partition(" - at `$")
    path = path.rstrip("`").lstrip(".")  # The path is empty for the top-level object.

    missing = _MISSING.fullmatch(text)
    if missing is not None:
        field = f"{path}.{missing['name']}".lstrip(".")
        return Invalid(f"The field {field!r} is required.", field=field)

    unknown = _UNKNOWN.fullmatch(text)
    if unknown is not None:
        return _unknown_field_error(unknown["name"], path, kind)

    field = path or "body"
    wrong = _WRONG_VALUE.fullmatch(text)
    if wrong is not None:
        allowed = get_args(_type_at(path, kind))
        if allowed:
            why = none_of(wrong["value"], sorted(allowed))
            return Invalid(f"The field {field!r} is invalid. {why}", field=field)
    return Invalid(f"The field {field!r} is invalid. {text}.", field=field)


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
