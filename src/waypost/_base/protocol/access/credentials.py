"""The formats and limits of secrets, tokens and JWTs, which both clients and nodes check.

A generated secret is text that consists of a type prefix, 256 random bits and a checksum.
The encoding uses only letters and digits, so a secret needs no quoting in URLs, shell commands or
configuration files. Users may supply their own secret, but it must be random. Hashes are not salted
and guesses are not rate-limited, so randomness is the only protection.
"""

import re
from typing import Final, Literal
from zlib import crc32

from waypost.errors import Invalid, Unauthenticated

TOKEN_PREFIX: Final = "wpt_"
INVITE_PREFIX: Final = "wpn_"
# The form of a token that comes from a node's Unix socket or from the cluster secret.
OPERATOR_TOKEN: Final = re.compile(r"[0-9a-f]{72}")
# How far in advance to warn that a token expires. A week leaves enough time to rotate it.
WARN_OF_END_MS: Final = 7 * 86_400_000
ANYONE: Final = "anyone"  # The identity of clients that send no token.

# The identity of clients that send no token and run on the same machine as the node. If this
# identity is defined, such clients use it instead of the `anyone` identity.
LOCAL: Final = "local"

DNS: Final = "dns"  # The identity of DNS clients, which cannot send a token.

# The built-in identities for clients without a token. The registry selects one of these identities
# based on the client's protocol and address.
WITHOUT_TOKEN: Final = (ANYONE, LOCAL, DNS)

AuthMode = Literal["open", "mixed", "enforced"]
"""The registry's authentication mode.

In mixed mode, nodes must authenticate each other, but authentication is optional for clients.
"""

# The maximum length of a JWT, which must fit a first frame. Kubernetes needs about 1,000.
JWT_CHARS_MAX: Final = 4_000

# How long the connections of workloads outlive their tokens after a quorum has returned. No token
# can be renewed without a quorum. Clients keep trying, at intervals of half this time or less. A
# shorter time would make thousands of clients load a cluster that is already in trouble.
RENEWAL_GRACE_MS: Final = 20_000

# The number of random bytes in a generated secret. The registry stores secrets as 32-byte SHA-256
# hashes, so a longer secret would add no security.
SECRET_BYTES: Final = 32

# The minimum number of hexadecimal digits in a user-supplied secret. Thirty digits hold 120 bits.
# The minimum is low enough that a random UUID can be used as a secret.
HEX_DIGITS_MIN: Final = 30

# The minimum number of distinct digits in a user-supplied secret. The minimum rules out repetitive
# secrets such as "abab...". Only about one in five million random 30-digit secrets has fewer
# distinct digits.
_DIFFERENT_DIGITS_MIN: Final = 8

_DIGITS: Final = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
_RANDOM_CHARS: Final = 43  # The number of base-62 digits needed for 256 bits.
_CHECKSUM_CHARS: Final = 6  # The number of base-62 digits needed for a CRC-32.
_HEX: Final = re.compile(r"[0-9a-f]+")
_BASE64: Final = re.compile(r"[A-Za-z0-9+/_-]{16,}={0,2}")
# A part of a name between dashes, such as "WaypostProd01", "k8s" or the id of a load balancer.
_NAME_PART: Final = (
    r"(?:[A-Z]?[a-z]++|[A-Z]++)?(?:[A-Z][a-z]{2,}+)*\d{0,5}|[a-z0-9]{1,4}|[0-9a-f]{1,16}"
)
# Hexadecimal digits that are neither part of a longer path nor a fingerprint after "#".
_BARE_HEX: Final = r"(?<![\w/\\.#-])[0-9A-Fa-f-]+(?![\w/\\-]|\.\w)"


def secret_text(prefix: str, random: bytes) -> str:
    """Encode ``SECRET_BYTES`` random bytes as text with a prefix and a checksum."""
    assert len(random) == SECRET_BYTES
    body = _in_base62(int.from_bytes(random, "big"), _RANDOM_CHARS)
    return prefix + body + _checksum(body)


def is_complete(prefix: str, text: str) -> bool:
    """Return True if a secret has the expected length and a valid checksum."""
    body = text.removeprefix(prefix)
    is_long_enough = len(body) == _RANDOM_CHARS + _CHECKSUM_CHARS
    return is_long_enough and _checksum(body[:_RANDOM_CHARS]) == body[_RANDOM_CHARS:]


def is_random(text: str) -> bool:
    """Return True if a user-supplied secret looks like at least 120 random bits in hexadecimal."""
    return not fault_of_secret(text)


def fault_of_secret(text: str) -> str:
    """Return why a user-supplied secret is refused, such as "is empty", or "" if it is not."""
    digits = text.lower().replace("-", "")
    if not text:
        return "is empty"
    if len(text.split()) > 1:
        return "contains a space or a line break"
    if not _HEX.fullmatch(digits):
        is_base64 = _BASE64.fullmatch(text) and _has_both_cases(text)
        return "looks like Base64, not hexadecimal" if is_base64 else "is not hexadecimal"
    if len(digits) < HEX_DIGITS_MIN:
        return f"is too short, with {len(digits)} of {HEX_DIGITS_MIN} digits"
    if len(set(digits)) < _DIFFERENT_DIGITS_MIN:
        return "repeats a few digits, so it is too easy to guess"
    return ""


def validate_token(token: str) -> None:
    """Check the format of a token.

    Raises:
        Unauthenticated: A generated token is truncated or mistyped.
        Invalid: A user-supplied token is not a long, random, hexadecimal number.
    """
    if token.startswith((TOKEN_PREFIX, INVITE_PREFIX)):
        if not is_complete(token[: len(TOKEN_PREFIX)], token):
            raise Unauthenticated("The token is incomplete or contains a typo. Copy it again.")
    elif fault := fault_of_secret(token):
        raise Invalid(
            f"The token {fault}. Use at least {HEX_DIGITS_MIN} random hexadecimal "
            "digits, such as the output of 'openssl rand -hex 32'.",
            field="token",
        )


def validate_jwt_size(text: str) -> None:
    """Raise ``Unauthenticated`` if a JWT is too long."""
    if len(text) > JWT_CHARS_MAX:
        raise Unauthenticated(
            f"The JWT has {len(text)} characters, but the limit is {JWT_CHARS_MAX}. Configure the "
            "issuer to omit large claims, such as groups."
        )


def without_misplaced_secret(text: str) -> str:
    """Hide a user-supplied secret that takes the place of a path in a message about a file.

    Use this for no other text, because ids and fingerprints look like such secrets.
    """
    return re.sub(_BARE_HEX, lambda word: "..." if is_random(word[0]) else word[0], text)


# The hosts that look like secrets but are known to be none. Few processes have any.
_real_hosts: Final = set[str]()


def note_real_host(host: str) -> None:
    """Let ``quotable`` show a host that resolves, or that follows a valid token."""
    if quotable(host) != host:
        _real_hosts.add(host)


def quotable(text: str) -> str:
    """Return a host or a path from a connection string, with "..." for all that may be a secret.

    A typo can move a token there, and can damage it beyond recognition. This function therefore
    recognizes what is harmless instead: real hosts, short words, and names that people write.
    """

    def shown(run: re.Match[str]) -> str:
        # Base64 contains slashes, so one doubtful word hides its neighbors too.
        is_harmless = run[0] in _real_hosts or all(map(_is_harmless, re.split(r"[+/=]", run[0])))
        return run[0] if is_harmless else "..."

    hosts = [rf"{re.escape(host)}(?![\w.-])" for host in tuple(_real_hosts)]
    return re.sub("|".join([*hosts, r"[\w+/=-]+"]), shown, text)


def _is_harmless(word: str) -> bool:
    if len(word) <= (7 if _has_both_cases(word) else 12):  # Docker's host names have 12 digits.
        return True
    has_secret = any(map(is_random, re.findall(r"[0-9A-Fa-f-]+", word)))
    return not has_secret and all(re.fullmatch(_NAME_PART, part) for part in re.split("[_-]", word))


def _has_both_cases(text: str) -> bool:
    return text not in (text.lower(), text.upper())


def _checksum(body: str) -> str:
    return _in_base62(crc32(body.encode()), _CHECKSUM_CHARS)


def _in_base62(number: int, length: int) -> str:
    digits: list[str] = []
    for _ in range(length):
        number, digit = divmod(number, len(_DIGITS))
        digits.append(_DIGITS[digit])
    assert not number, "The number must fit in the given length."
    return "".join(reversed(digits))
