"""Secrets as text: a prefix that says what it is, 256 random bits and a checksum.

They have letters and digits alone, so that they fit into a URL, a shell and a file of settings.
Users may bring a secret of their own if it is random, too: nothing else protects it, no salt and no
limit on guesses.
"""

import re
from typing import Final
from zlib import crc32

SECRET_BYTES: Final = 32
HEX_DIGITS_MIN: Final = 30
_DIFFERENT_DIGITS_MIN: Final = 8
"""Of 30 random digits, fewer are different once in five million times."""
_DIGITS: Final = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
_RANDOM_CHARS: Final = 43
_CHECKSUM_CHARS: Final = 6
_HEX: Final = re.compile(r"[0-9a-f]+")


def secret_text(prefix: str, random: bytes) -> str:
    """Write ``SECRET_BYTES`` random bytes as text."""
    assert len(random) == SECRET_BYTES
    body = _in_base62(int.from_bytes(random, "big"), _RANDOM_CHARS)
    return prefix + body + _checksum(body)


def is_complete(prefix: str, text: str) -> bool:
    """Whether a text with this prefix was copied whole and without a mistake."""
    body = text.removeprefix(prefix)
    is_long_enough = len(body) == _RANDOM_CHARS + _CHECKSUM_CHARS
    return is_long_enough and _checksum(body[:_RANDOM_CHARS]) == body[_RANDOM_CHARS:]


def is_random(text: str) -> bool:
    """Whether a secret of the user's own cannot be guessed: 120 random bits, in hexadecimal."""
    digits = text.lower().replace("-", "")
    return (
        _HEX.fullmatch(digits) is not None
        and len(digits) >= HEX_DIGITS_MIN
        and len(set(digits)) >= _DIFFERENT_DIGITS_MIN
    )


def _checksum(body: str) -> str:
    return _in_base62(crc32(body.encode()), _CHECKSUM_CHARS)


def _in_base62(number: int, length: int) -> str:
    digits: list[str] = []
    for _ in range(length):
        number, digit = divmod(number, len(_DIGITS))
        digits.append(_DIGITS[digit])
    assert not number, "it has more digits"
    return "".join(reversed(digits))
