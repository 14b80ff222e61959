"""Explain why a login is refused, to its client and in the node's log.

Only the log names rules and globs, which may belong to other tenants. A client learns the name of
a wrong claim only if the issuer has signed its JWT, so a forger cannot guess one claim at a time.
"""

import logging
from collections.abc import Callable
from typing import Final, NamedTuple, cast

from waypost._base.os.log_limit import LogLimit
from waypost._base.protocol.access.claims import NAME, Claims
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._server.tenants import describe
from waypost.errors import Unauthenticated, shortened

log = logging.getLogger("waypost.server")

# The number of different reasons that are logged for a rule, or for all unverified JWTs. It is
# enough for a person who tries out a rule.
LINES_PER_MINUTE: Final = 10

# The maximum length of a quoted claim, which fits the subjects of GitHub and Nomad.
_QUOTED_CHARS_MAX: Final = 200


class InvalidClaim(Unauthenticated):
    """A JWT has a valid signature, but its audience or one of its times is wrong or missing."""


def quoted(value: object) -> str:
    """Return a claim's value as one short line of ASCII."""
    if value is None:
        return "missing"
    if isinstance(value, tuple):  # Show it as the list that it is in the JWT.
        value = list(cast("tuple[str, ...]", value))
    return shortened(ascii(value), _QUOTED_CHARS_MAX)


class NearMiss(NamedTuple):
    """A rule that has the issuer of a JWT, but requires other claims."""

    rule: TrustRule
    claims: Claims
    # The name and the required glob of each claim that does not match.
    unmet: list[tuple[str, str]]

    def distance(self) -> tuple[int, int]:
        """Return a key that is smallest for the rule that the client probably meant.

        That rule has the fewest unmet claims. On a tie, the glob of its first unmet claim shares
        the longest prefix with the actual value.
        """
        claim, glob = self.unmet[0]
        value = str(self.claims.get(claim, ""))
        common_prefix = 0
        for expected, actual in zip(glob, value, strict=False):
            if expected != actual:
                break
            common_prefix += 1
        return len(self.unmet), -common_prefix

    def for_client(self) -> str:
        claim, _ = self.unmet[0]
        return (
            f"No trust rule matches the JWT, whose claim {claim!r} is "
            f"{quoted(self.claims.get(claim))}. Ask an admin to check the node's log."
        )

    def for_log(self) -> str:
        reasons = "; ".join(
            f"its claim {claim!r} is {quoted(self.claims.get(claim))} instead of {glob!r}"
            for claim, glob in self.unmet
        )
        # ``NAME`` is the placeholder "{name}". A glob that contains it needs an explanation.
        hint = " See 'Match claims' in docs/how-to/login.md." if NAME in reasons else ""
        return f"The closest trust rule is {self.rule.name!r}, but {reasons}.{hint}"


class RefusalLog:
    """A log that omits repeated reasons, and limits the number of lines per minute."""

    def __init__(self, clock: Callable[[], int]) -> None:
        self._clock = clock
        self._limit = LogLimit(LINES_PER_MINUTE, 60)

    def write(self, sender: str, reason: str, signed_for: str = "") -> None:
        """Log a refusal, unless it is repeated or over the limit.

        ``signed_for`` names the rule whose key has signed the JWT, or is "" for an unverified JWT.
        Each value has its own limit, so forged JWTs cannot crowd out the lines of genuine ones.
        """
        if self._limit.admit(signed_for, self._clock() / 1e9, reason):
            log.warning("Refused a JWT from %s. %s", describe(sender), reason)
