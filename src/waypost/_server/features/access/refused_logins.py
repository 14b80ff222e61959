"""Report the identities that are refused because their token or JWT has expired.

Only a credential that was once valid counts, so a forged one cannot raise a problem. A connection
that a node closes because its token has expired counts too, which covers the clients that never
try again. Each node repeats its problems to its peers, so that all nodes report them.

The problem is an error if the identity has no valid token left. If it still has one, only some of
its clients use an expired one, which is a warning.
"""

from math import inf
from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.access.trust_rules import rule_name_of
from waypost._base.protocol.problems import NodeProblem
from waypost._server.features.access.trusted_issuers import TrustedIssuers
from waypost._server.registry.auth.seen_clients import RECENT_S
from waypost._server.registry.auth.token_expiry import has_passed
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.peers import Channel
from waypost._server.runtime.problems import listed
from waypost._server.tenants import SharedLimit

# How long an identity without a valid token is reported after its last refusal. Its client may not
# try again, so the time lets an alert reach an operator.
LOCKED_OUT_S: Final = 300
# How long a workload may present an expired token. Many log in again only when it is refused.
RENEWAL_S: Final = 10

# The number of refused identities to track, which take about 2 ms to review.
IDENTITIES_MAX: Final = 1_000

# How long a peer's problem lasts unless it is repeated, which allows for a busy peer.
_RELAYED_S: Final = 5

_decode_problems: Final = msgspec.msgpack.Decoder(list[NodeProblem]).decode


class _Refusal(NamedTuple):
    """The refusals of one identity."""

    last_s: float

    # The end of the grace period, in which a refusal is ignored if there is a valid token.
    grace_ends_s: float

    # The end of the identity's tokens at the last refusal. A later end means a new token.
    valid_until_ms: float


class RefusedLogins:
    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry
        self._node = registry.node
        self._refusals: dict[str, _Refusal] = {}

        # Limits the size of `_refusals`, and divides that limit among the tenants.
        self._shares = SharedLimit(IDENTITIES_MAX)

        # The problems that this node found in its latest review, by subject.
        self._own_problems: dict[str, NodeProblem] = {}
        # The latest problem of any peer for each subject, and the time of its arrival.
        self._relayed: dict[str, tuple[NodeProblem, float]] = {}

        self._channel: Channel

    def attach(self, issuers: TrustedIssuers) -> None:
        node = self._node
        self._channel = node.peers.channel("refused logins", self._take_relayed)
        self._registry.connection_tracker.on_expired_token.append(self._on_expired_token)
        issuers.on_expired_jwt.append(self._record)
        node.on_second.append(self._review)
        node.problems.add(self._problems, is_private=True)

    def _now_s(self) -> float:
        return self._node.clock() / 1e9

    def _on_expired_token(self, name: str) -> None:
        is_workload = bool(rule_name_of(name))  # A trust rule has created the identity.
        self._record(name, RENEWAL_S if is_workload else 0)

    def _record(self, name: str, grace_s: float = 0) -> None:
        """Record a refusal. ``grace_s`` delays the warning if the identity has a valid token."""
        now_s = self._now_s()
        before = self._refusals.pop(name, None)
        if before is None and not self._shares.take(name):
            return  # There is no room to track another identity of this tenant.

        grace_ends_s = now_s + grace_s
        if before is not None:  # The grace period runs from the first refusal.
            grace_ends_s = min(grace_ends_s, before.grace_ends_s)
        self._refusals[name] = _Refusal(now_s, grace_ends_s, self._valid_until_ms(name))

    def _valid_until_ms(self, name: str) -> float:
        """Return the cluster time at which an identity's last token expires.

        The result is 0 if the identity has no valid token, and infinite if a token never expires.
        """
        identity = self._node.catalog.identities.by_name.get(name)
        ends = [credential.until_ms for credential in identity.credentials] if identity else []
        if not all(ends):  # A token without an end never expires.
            return inf
        if not ends or has_passed(self._node, max(ends)):
            return 0
        return max(ends)

    def _review(self) -> None:
        """Forget outdated refusals, derive the problems from the others, and tell the peers."""
        now_s = self._now_s()
        table = self._node.catalog.identities
        locked_out = list[str]()
        refused = list[str]()
        for name, refusal in list(self._refusals.items()):
            until_ms = self._valid_until_ms(name)
            has_new_token = until_ms > refusal.valid_until_ms
            is_locked_out = not until_ms
            retained_s = LOCKED_OUT_S if is_locked_out else RECENT_S
            is_outdated = now_s - refusal.last_s > retained_s
            exists = name in table.by_name or rule_name_of(name) in table.rules

            if has_new_token or is_outdated or not exists:
                del self._refusals[name]
                self._shares.add(name, -1)
            elif is_locked_out:
                locked_out.append(name)
            elif refusal.last_s >= refusal.grace_ends_s:
                refused.append(name)

        problems = [] if self._node.is_cut_off else _describe(locked_out, refused)
        self._own_problems = {problem.subject: problem for problem in problems}
        if problems:
            self._channel.broadcast(msgspec.msgpack.encode(problems))

    async def _take_relayed(self, body: bytes) -> bytes:
        for problem in _decode_problems(body):
            self._relayed[problem.subject] = problem, self._now_s()
        return b""

    def _problems(self) -> list[NodeProblem]:
        since_s = self._now_s() - _RELAYED_S
        relayed = {key: problem for key, (problem, at_s) in self._relayed.items() if at_s > since_s}
        return list((relayed | self._own_problems).values())


def _describe(locked_out: list[str], refused: list[str]) -> list[NodeProblem]:
    """Build the problems. ``locked_out`` identities have no valid token, ``refused`` ones do."""
    problems: list[NodeProblem] = []
    fix = "Repair the issuer of a workload, or give the client a token from 'waypost rotate {}'."
    if locked_out:
        names = sorted(locked_out)
        message = f"The tokens or JWTs of {listed(names)} have expired. {fix.format(names[0])}"
        problems.append(
            NodeProblem("LoginFailing", "error", message, "expired identities", scope="clients")
        )
    if refused:
        message = (
            f"Some clients of {listed(sorted(refused))} present an expired token or JWT, although "
            f"the identity still has a valid token. {fix.format(min(refused))}"
        )
        problems.append(
            NodeProblem("LoginFailing", "warning", message, "expired credentials", scope="clients")
        )
    return problems
