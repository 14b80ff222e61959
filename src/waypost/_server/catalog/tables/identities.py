"""The table of identities and their credentials.

An expired token is still recognized for some time, although it authenticates nobody. Then the
catalog forgets it.

An identity with an empty stamp, such as a revoked workload, may call no service.
"""

import copy
from collections import Counter
from itertools import chain
from operator import attrgetter
from typing import Final

from waypost._base.protocol.access.credentials import WITHOUT_TOKEN
from waypost._base.protocol.access.identities import OPERATOR, Identity
from waypost._base.protocol.access.trust_rules import TrustRule, rule_name_of
from waypost._base.protocol.native.commands import IDENTITY_CHANGED, ActFor, Refused
from waypost.model import Revision

# The number of logouts that are remembered per identity. A person needs fewer in one day. At the
# limit, the oldest logout also ends every session of the identity that began before it.
LOGOUTS_MAX: Final = 32

# How long a logout is remembered after its session has expired, in case a node's clock is late.
_CLOCK_SKEW_MS: Final = 3_600_000

# How long an expired token from `waypost allow` is recognized. It covers a monthly job.
_RETAINED_MS: Final = 30 * 86_400_000

# How long a workload's expired token is recognized, which also keeps its identity in the table.
# Suspect instances are kept for the same time by default.
_WORKLOAD_RETAINED_MS: Final = 3_600_000

_latest_expiry_ms: Final = attrgetter("latest_ms")

# The Unix time in milliseconds at which a console session expires, and its random nonce.
ConsoleSession = tuple[int, int]


class IdentityTable:
    def __init__(self) -> None:
        self.by_name: dict[str, Identity] = {}

        # The identity name for the hash of each valid token.
        self.by_token_hash: dict[bytes, str] = {}

        # The identity name for the hash of each expired token.
        self.by_expired_hash: dict[bytes, str] = {}

        self._ends_ms: dict[str, int] = {}  # When each identity's first token expires, if one does.

        # When each identity's first expired token is forgotten.
        self._forgets_ms: dict[str, int] = {}

        self._with_namespace = 0  # The number of identities that have a default namespace.
        self.rules: dict[str, TrustRule] = {}
        self.revoked: set[str] = set()  # The names of the identities with `is_revoked`.
        self.identities_by_rule: Counter[str] = Counter()

        # The number of valid tokens of each trust rule.
        self.tokens_by_rule: Counter[str] = Counter()

        self.expired_by_rule: Counter[str] = Counter()
        self.is_enforced = False

        # The revision of the latest change, or 0 if no identity has ever existed.
        self.revision: Revision = 0

        self.has_admin = False  # Whether at least one admin has a token that never expires.

        # The cluster time at which the next credential expires, or 0 if none will.
        self.next_end_ms = 0

        # The cluster time at which the next expired token is forgotten, or 0 if there is none.
        self.next_forget_ms = 0

        # A marker that lets readers detect that the permitted callers may have changed. It is
        # replaced with a new object when an identity is added or removed, and when its stamp or the
        # result of `calls_of` changes.
        self.callers_version = object()

        # The console sessions that each identity has ended, oldest first.
        self.logouts: dict[str, tuple[ConsoleSession, ...]] = {}

    @property
    def has_namespaces(self) -> bool:
        """Whether any identity or trust rule has a default namespace."""
        return self._with_namespace > 0 or any(
            rule.grants.namespace for rule in self.rules.values()
        )

    def copy(self) -> IdentityTable:
        """Return a table that can change without affecting this one."""
        other = IdentityTable()
        for field, value in vars(self).items():
            setattr(other, field, copy.copy(value))
        return other

    def put(self, identity: Identity) -> None:
        """Add an identity, replacing any identity with the same name."""
        before = self.by_name.get(identity.name)
        old_version = self.callers_version  # Save it, because ``drop`` replaces it.
        self.drop(identity.name)

        # Keep the old ``callers_version`` if the permitted calls are the same.
        has_same_calls = (
            before is not None
            and before.stamp == identity.stamp
            and calls_of(before) == calls_of(identity)
            and before.former_holders == identity.former_holders
            and _holders_of(before) == _holders_of(identity)
        )
        self.callers_version = old_version if has_same_calls else object()

        self.by_name[identity.name] = identity
        if identity.is_revoked:
            self.revoked.add(identity.name)

        for credential in identity.credentials:
            self.by_token_hash[credential.sha256] = identity.name
        for credential in identity.expired:
            self.by_expired_hash[credential.sha256] = identity.name

        ends_ms = [token.until_ms for token in identity.credentials if token.until_ms]
        if ends_ms:
            self._ends_ms[identity.name] = min(ends_ms)
        if identity.expired:
            oldest_ms = min(map(_latest_expiry_ms, identity.expired))
            self._forgets_ms[identity.name] = oldest_ms + retained_ms(identity.name)
        self._count(identity, 1)

    def drop(self, name: str) -> None:
        before = self.by_name.pop(name, None)
        if before is not None:
            self.callers_version = object()
            self.revoked.discard(name)
            self._ends_ms.pop(name, None)
            self._forgets_ms.pop(name, None)
            for credential in before.credentials:
                del self.by_token_hash[credential.sha256]
            for credential in before.expired:
                del self.by_expired_hash[credential.sha256]
            self._count(before, -1)

    def owner_of(self, sha256: bytes) -> str | None:
        """Return the identity of a valid or expired token, or None if the token is unknown."""
        return self.by_token_hash.get(sha256) or self.by_expired_hash.get(sha256)

    def _count(self, identity: Identity, sign: int) -> None:
        """Add an identity to the counters if ``sign`` is 1, and subtract it if ``sign`` is -1."""
        if identity.grants.namespace:
            self._with_namespace += sign
        if rule := rule_name_of(identity.name):
            self.identities_by_rule[rule] += sign
            self.tokens_by_rule[rule] += sign * len(identity.credentials)
            self.expired_by_rule[rule] += sign * len(identity.expired)
            if not self.identities_by_rule[rule]:
                del self.identities_by_rule[rule]
                del self.tokens_by_rule[rule]
                del self.expired_by_rule[rule]

    def recount(self) -> None:
        self.has_admin = any(map(is_lasting_admin, self.by_name.values()))
        self.next_end_ms = min(self._ends_ms.values(), default=0)
        self.next_forget_ms = min(self._forgets_ms.values(), default=0)

    def due(self, now_ms: int) -> list[str]:
        """Return the identities that have a token to expire or to forget, most overdue first."""
        deadlines = chain(self._ends_ms.items(), self._forgets_ms.items())
        overdue = sorted((at_ms, name) for name, at_ms in deadlines if at_ms <= now_ms)
        return list(dict.fromkeys(name for _, name in overdue))

    def log_out(self, name: str, session: ConsoleSession, wall_ms: int) -> None:
        """Record a logout, and drop the logouts of identities whose sessions have all expired."""
        oldest_ms = wall_ms - _CLOCK_SKEW_MS
        logouts: dict[str, tuple[ConsoleSession, ...]] = {}
        for identity, sessions in self.logouts.items():
            latest_end_ms, _ = sessions[-1]
            if latest_end_ms > oldest_ms:
                logouts[identity] = sessions

        ended = sorted({*logouts.get(name, ()), session})
        logouts[name] = tuple(ended[-LOGOUTS_MAX:])
        self.logouts = logouts

    def is_logged_out(self, name: str, session: ConsoleSession) -> bool:
        """Return True if a console session of the identity was ended by a logout."""
        ended = self.logouts.get(name, ())
        if session in ended:
            return True
        # A full list may have dropped older logouts, so every older session counts as ended.
        return len(ended) == LOGOUTS_MAX and session < ended[0]

    def refusal_if_changed(self, acts_for: ActFor) -> Refused | None:
        """Return a refusal if the writer's identity was changed or revoked after authorization."""
        name = acts_for.name
        identity = self.by_name.get(name)
        # The local operator has no entry in this table. The node that proposed the write has
        # already authenticated it.
        if (identity and identity.generation == acts_for.generation) or name == OPERATOR:
            return None
        return Refused(
            IDENTITY_CHANGED,
            f"The identity {name!r} was revoked or changed while the request was in progress.",
        )


def _holders_of(identity: Identity) -> set[tuple[str, bool]]:
    tokens = chain(identity.credentials, identity.expired)
    return {(token.holder, token.is_delegated) for token in tokens if token.holder}


def calls_of(identity: Identity) -> tuple[str, ...]:
    """Return the patterns of the services that an identity may call now."""
    # A workload, which is an identity of a trust rule, may call even without a valid token. All of
    # its tokens expire during an outage of the registry, and that must not stop its calls.
    is_valid = identity.credentials or identity.name in WITHOUT_TOKEN or rule_name_of(identity.name)
    return identity.grants.calls if is_valid and identity.stamp else ()


def retained_ms(name: str) -> int:
    """Return the time for which an identity's expired tokens are still recognized."""
    return _WORKLOAD_RETAINED_MS if rule_name_of(name) else _RETAINED_MS


def is_lasting_admin(identity: Identity) -> bool:
    """Return True if the identity is an admin and has a token that never expires."""
    return identity.grants.admin and any(
        not credential.until_ms for credential in identity.credentials
    )
