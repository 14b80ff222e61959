"""Exchange the JWT of a workload for a short-lived token.

A login receives one of three kinds of token:

1. Normally, the replicas of a workload share a token. Cluster time is divided into periods of a
   third of the rule's token lifetime. The token is derived from the cluster secret, the period and
   the accepted claims, including the subject. All replicas of a workload thus receive the same
   token, and only the first login in a period writes to the log. The token records its claims, so
   that a change of the rule ends only the tokens that no longer match.
2. If the claims are too large, or if the identity has too many tokens, all of its subjects share
   one token, which records no claims.
3. A Consul client receives a random token of its own, because it logs out when it stops. If its
   identity has too many tokens, it falls back to a shared one. This can happen because Nomad does
   not always log out, and an abandoned token cannot be told from an idle one.

A node without a quorum cannot store a token, but no token expires there either. The node therefore
returns the subject's latest shared token, so that workloads can still start and read.
"""

import hmac
import secrets
from contextlib import suppress
from typing import Final, NamedTuple

from waypost._base.protocol.access.claims import Claims
from waypost._base.protocol.access.credentials import RENEWAL_GRACE_MS, SECRET_BYTES
from waypost._base.protocol.access.identities import Credential, sha256_of, token_of
from waypost._base.protocol.access.trust_rules import TrustRule, grants_for, rule_name_of
from waypost._base.protocol.native.commands import EndLogin, LogIn
from waypost._base.protocol.native.wire import LoginToken, encode
from waypost._base.protocol.problems import NodeProblem
from waypost._server.catalog.access.workloads import (
    identity_shortage,
    login_shortage,
    token_shortage,
)
from waypost._server.features.access.trusted_issuers import TrustedIssuers
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.principals import PRINCIPAL, Principal, identity_name
from waypost._server.registry.auth.token_expiry import left_ms
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.writes.errors import unwrap
from waypost._server.tenants import account_at
from waypost._server.transport.allowed_addresses import network_of
from waypost.errors import Denied, Rejected, Unauthenticated, Unavailable

# The number of periods in a token's lifetime. A token therefore lasts at least two thirds of its
# lifetime.
_PERIODS: Final = 3

# The maximum size of the claims that a token records. A GitHub workflow needs about 200.
RECORDED_BYTES_MAX: Final = 1_024

# An identity with this many shared tokens gets no more of them with claims. Further logins all
# share one token without claims, so any number of subjects can map to an identity.
SHARED_TOKENS_MAX: Final = 32


class _Login(NamedTuple):
    """A login whose JWT a trust rule has accepted."""

    rule: TrustRule  # The trust rule without its precedents, which logins change.

    # The precedents to store with the rule, which say that older rules lack the JWT's key.
    precedents: tuple[str, ...]
    name: str  # The name that the rule has extracted from the claims. The identity is `name@rule`.
    subject: str
    client: ClientInfo


def current_workload() -> Principal | None:
    """Return the current principal if its token comes from a login, and otherwise None."""
    principal = PRINCIPAL.get()
    return principal if principal is not None and rule_name_of(principal.identity.name) else None


def _period_ms(rule: TrustRule) -> int:
    return rule.lifetime_ms // _PERIODS


def _span_ms(rule: TrustRule) -> int:
    """Return the time from the start of a period until its shared token expires."""
    return _PERIODS * _period_ms(rule)


class WorkloadLogins:
    def __init__(self, registry: NodeRegistry, issuers: TrustedIssuers) -> None:
        self._registry = registry
        self._node = registry.node
        self.issuers = issuers

    def attach(self) -> None:
        self._node.problems.add(self._problems, is_private=True)

    async def log_in(self, text: str, client: ClientInfo, *, is_shared: bool = True) -> LoginToken:
        """Return a token with the grants of the oldest rule that accepts a JWT.

        Raises:
            Unauthenticated: No rule accepts the JWT, or the connection is not private.
            Unavailable: The issuer's keys cannot be loaded, or the token cannot be stored.
            Overloaded: The client has too many logins in progress.
            Rejected: The identity or its rule has reached a limit.
        """
        if client.is_exposed:
            raise Unauthenticated("A JWT is accepted from other machines only over TLS.")
        if self._node.is_blank:
            raise Unavailable("This node has not yet received the catalog. Try another node.")

        # A renewal counts toward its identity, so a forger at the same address cannot delay it.
        sender = identity_name(client.principal) or account_at(network_of(client.address))
        rule, match, precedents = await self.issuers.verify(text, sender)
        name, claims = match
        login = _Login(rule.without_precedents, precedents, name, str(claims["sub"]), client)
        if len(encode(claims)) > RECORDED_BYTES_MAX:
            claims = {}

        # Try a token of its own, then a shared one with the claims, then a shared one without them.
        # ``Rejected`` means that a limit is reached.
        if not is_shared:
            with suppress(Rejected):
                return await self._issue(login, claims, is_shared=False)

        stored = self._node.catalog.identities.by_name.get(f"{name}@{rule.name}")
        shared_tokens = (
            sum(credential.is_shared for credential in stored.credentials) if stored else 0
        )
        if shared_tokens < SHARED_TOKENS_MAX:
            with suppress(Rejected):
                return await self._issue(login, claims, is_shared=True)
        return await self._issue(login, {}, is_shared=True)

    async def _issue(self, login: _Login, claims: Claims, *, is_shared: bool) -> LoginToken:
        """Create or derive a token, and write it to the log unless the catalog already has it."""
        node = self._node
        rule, precedents, name, subject, client = login
        identity = f"{name}@{rule.name}"
        token, until_ms = self._token_for(rule, identity, claims, is_shared=is_shared)

        new = Credential(sha256_of(token), until_ms, claims=claims, is_shared=is_shared)
        if new.sha256 not in node.catalog.identities.by_token_hash:
            # No quota covers this write, so keep the refused attempts out of the log.
            if why := login_shortage(node.catalog.identities, identity, new):
                raise Rejected(why)
            command = LogIn(
                name=identity,
                subject=subject,
                rule=rule,
                grants=grants_for(rule, name),
                sha256=new.sha256,
                until_ms=until_ms,
                address=client.address,
                claims=claims,
                is_shared=is_shared,
                precedents=precedents,
            )
            done = await self._registry.write_as_node([command])
            unwrap(done.outcomes[0])

        client.note("jwt-log-in", subject, by=identity)
        return LoginToken(token, left_ms(node, until_ms), identity)

    def _token_for(
        self, rule: TrustRule, identity: str, claims: Claims, *, is_shared: bool
    ) -> tuple[str, int]:
        """Return the token for a login, and the cluster time at which it expires."""
        node = self._node
        now_ms = node.writes.cluster_ms(node.clock())
        if not is_shared:
            return token_of(secrets.token_bytes(SECRET_BYTES)), now_ms + rule.lifetime_ms

        if node.is_cut_off:  # Without a quorum, only a token that is already stored can work.
            latest = self._latest_token(rule, identity, claims)
            if latest:
                return latest, now_ms + RENEWAL_GRACE_MS
        return self._shared_token(rule, identity, claims, now_ms)

    async def log_out(self) -> bool:
        """End the current principal's token and return True, unless other logins share the token.

        Raises:
            Denied: The token does not come from a login.
        """
        principal = current_workload()
        if principal is None:
            raise Denied("The token does not come from a login. Use 'waypost revoke' to end it.")

        identity = principal.identity
        token_hash = principal.sha256
        if any(
            credential.is_shared and credential.sha256 == token_hash
            for credential in identity.credentials
        ):
            return False

        done = await self._registry.write([EndLogin(identity.name, token_hash)])
        unwrap(done.outcomes[0])
        return True

    def _problems(self) -> list[NodeProblem]:
        if self._node.is_cut_off:
            return []

        table = self._node.catalog.identities
        problems = list[NodeProblem]()
        for rule in table.rules:
            if why := identity_shortage(table, rule) or token_shortage(table, rule):
                problems.append(
                    NodeProblem("LoginFailing", "warning", why, f"limit of {rule}", scope="clients")
                )
        return problems

    def _latest_token(self, rule: TrustRule, identity: str, claims: Claims) -> str:
        """Return the newest shared token of a subject in the catalog, or "" if it has none."""
        entry = self._node.catalog.identities.by_name.get(identity)
        for stored in reversed(entry.credentials if entry else ()):
            if stored.claims not in (claims, {}):  # A token without claims fits every subject.
                continue
            if token := self._token_if_shared(rule, identity, stored):
                return token
        return ""

    def _token_if_shared(self, rule: TrustRule, identity: str, stored: Credential) -> str:
        """Derive the token of a stored credential again. Return "" if it is not a shared one."""
        period_start_ms = stored.until_ms - _span_ms(rule)
        token, _ = self._shared_token(rule, identity, stored.claims, period_start_ms)
        return token if sha256_of(token) == stored.sha256 else ""

    def _shared_token(
        self, rule: TrustRule, identity: str, claims: Claims, now_ms: int
    ) -> tuple[str, int]:
        """Return the token of the current period, and the cluster time at which it expires."""
        keys = self._node.operator_keys
        period_ms = _period_ms(rule)
        if not keys:
            raise Unavailable("This node has no cluster secret. Run 'waypost secure' first.")

        period_start_ms = now_ms // period_ms * period_ms
        until_ms = period_start_ms + _span_ms(rule)
        # The rule's repr contains its serial number, which changes with each edit or revocation.
        # A revoked token is therefore never issued again.
        message = f"workload token {identity} {until_ms} {rule!r} {sorted(claims.items())}".encode()
        return token_of(hmac.digest(keys[0], message, "sha256")), until_ms
