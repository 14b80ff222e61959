"""The types of the options' values, which are the same on the command line and in a file."""

import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple
lazy import ssl

from waypost._base.os.renewable import Renewable
from waypost._base.protocol.durations import parse_duration
from waypost.errors import none_of
from waypost.model import is_malformed_ipv4
lazy from waypost._base.net.tls import verifying_context

_PORT_MAX: Final = 65_535
_TRUE_WORDS: Final = "true", "t", "yes", "y", "on", "1"
_FALSE_WORDS: Final = "false", "f", "no", "n", "off", "0"

# Matches a slash, followed by printable ASCII characters other than a space or `*`.
_URL_PATH_REGEX: Final = r"/[!-)+-~]{0,1000}"

_HOST_PATTERN_REGEX: Final = (
    r"\*"  # Any host
    r"|(\*\.)?[a-z0-9._-]+"  # A name or an IPv4 address, optionally after "*."
    r"|[0-9a-f]*:[0-9a-f]*:[0-9a-f:]+"  # An IPv6 address
)


class ValueType(NamedTuple):
    """The syntax of a value."""

    name: str  # The word for such a value in the help.

    # Converts a text, or raises `ValueError` with the problem and its fix.
    parse: Callable[[str], Any]

    # The type that a constant has in TOML. A `dict` stands for texts of the form KEY=VALUE.
    in_file: type = str

    choices: Sequence[str] = ()  # The valid texts, for shell completion.

    # Whether the value names a file, so that only the program's machine can parse it.
    is_path: bool = False


def _parse_boolean(text: str) -> bool:
    word = text.strip().lower()
    if word not in (*_TRUE_WORDS, *_FALSE_WORDS):
        raise ValueError(f"{text[:80]!r} is not a boolean. Write true or false.")
    return word in _TRUE_WORDS


def _parse_integer(text: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise ValueError(f"{text[:80]!r} is not an integer. Write only digits.") from None


def _parse_number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise ValueError(f"{text[:80]!r} is not a number. Write one such as 2 or 0.5.") from None


def parse_pair(text: str) -> tuple[str, str]:
    """Split ``KEY=VALUE`` at the first equals sign."""
    key, equals, value = text.partition("=")
    if not (key and equals):
        raise ValueError(f"Expected KEY=VALUE, but got {text!r}.")
    return key, value


def _parse_url_path(text: str) -> str:
    if not re.fullmatch(_URL_PATH_REGEX, text):
        raise ValueError(
            f"{text!r} is not a path. Write one exact path without wildcards, such as /metrics."
        )
    return text


def _parse_host_pattern(text: str) -> str:
    if not re.fullmatch(_HOST_PATTERN_REGEX, text.lower()) or is_malformed_ipv4(text):
        raise ValueError(
            f"{text!r} is not a host name. Write shop.example.com or '*.example.com', without a "
            "scheme or a port."
        )
    return text.lower().removesuffix(".")


def _parse_certificates(path: str) -> Callable[[], ssl.SSLContext]:
    if not path:  # That would trust the system's CAs.
        raise ValueError("The path is empty. Pass a file with CA certificates in PEM format.")

    context = Renewable([path], partial(_load_certificates, path))
    context.current()  # Report an unusable file now.
    return context.current


def _load_certificates(path: str) -> ssl.SSLContext:
    try:
        return verifying_context(path)
    except OSError as error:
        why = "it has no certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise ValueError(
            f"Cannot use the file ({why}). Pass a file with CA certificates in PEM format."
        ) from None


def port_from(lowest: int) -> ValueType:
    """Return the type of a port number that is at least ``lowest``."""

    def parse(text: str) -> int:
        port = _parse_integer(text)
        if not lowest <= port <= _PORT_MAX:
            raise ValueError(f"{port} is not a port. Use a number from {lowest} to {_PORT_MAX}.")
        return port

    return ValueType("port", parse, int)


def one_of(words: Sequence[str], *, ignores_case: bool = False) -> ValueType:
    """Return the type of a choice. The parser returns the word as ``words`` spells it."""

    def parse(text: str) -> str:
        for word in words:
            if word == text or (ignores_case and word.lower() == text.lower()):
                return word
        raise ValueError(none_of(text, words))

    return ValueType("choice", parse, choices=words)


TEXT: Final = ValueType("text", str)
FLAG: Final = ValueType("boolean", _parse_boolean, bool)
INTEGER: Final = ValueType("integer", _parse_integer, int)
NUMBER: Final = ValueType("float", _parse_number, float)
DURATION: Final = ValueType("duration", parse_duration)  # The parser returns seconds.
PAIR: Final = ValueType("key=value", parse_pair, dict)
URL_PATH: Final = ValueType("path", _parse_url_path)
HOST_PATTERN: Final = ValueType("name", _parse_host_pattern)

# The parsed value is a function that returns a TLS context, which trusts the certificates that the
# file has at the time of the call.
CERTIFICATES: Final = ValueType("file", _parse_certificates, is_path=True)
