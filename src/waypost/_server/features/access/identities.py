"""Admin operations on identities, their tokens, the trust rules, the security mode and the secret.

There are three security modes:

- In open mode, nobody has to authenticate. While there is no admin, any client may call these
  operations, which is how the first admin is created.
- In mixed mode, the nodes authenticate each other with the cluster secret.
- In enforced mode, the grants also limit every client.

A node has a fingerprint if the cluster has a secret. It keeps both if the registry returns to open
mode (``is_reopened``).
"""

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.access.credentials import WITHOUT_TOKEN
from waypost._base.protocol.access.identities import (
    IMPLIED,
    Grants,
    Identity,
    validate_holder,
    validate_identity,
    validate_identity_name,
)
from waypost._base.protocol.access.trust_rules import (
    TrustRule,
    oldest_first,
    rule_name_of,
    validate_trust_rule,
)
from waypost._base.protocol.durations import format_time_left
from waypost._base.protocol.native.admin_wire import AccessRequest, AccessState, Ended, IdentityView
from waypost._base.protocol.native.commands import (
    AddCredential,
    Command,
    DropTrustRule,
    FinishRotation,
    ObtainToken,
    PurgeRevoked,
    PutIdentity,
    PutInvite,
    PutTrustRule,
    Reopen,
    RevokeIdentity,
    RotateSecret,
    Secure,
    SetAccess,
)
from waypost._server.catalog.access.advice import ADMIN, VIEWER, Grant
from waypost._server.catalog.access.grants import viewed_namespace
from waypost._server.catalog.tables.ownership import LOCK_SESSION
from waypost._server.features.access.audit_excerpt import excerpt
from waypost._server.features.access.in_use import InUseCheck, Loss
from waypost._server.features.access.trusted_issuers import TrustedIssuers
from waypost._server.registry.audit.trail import time_text
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    OperatorPrincipal,
    Principal,
    denied_to,
    effective_identity,
    identity_grants,
    visible_identities,
)
from waypost._server.registry.auth.token_expiry import ends_in_ms, left_ms
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.writes.errors import unwrap
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Denied, Invalid, Rejected, Unavailable, shortened

SHA256_BYTES: Final = 32

# The lifetime of an invite. One hour is long enough to set up a machine, and short enough to limit
# the risk of a leaked invite.
INVITE_MS: Final = 3_600_000

_ONE_MINUTE_MS: Final = 60_000

# How long a listing waits for the quorum before it shows what this node knows.
_CATCH_UP_S: Final = 1.0


def _require_operator(what: str) -> None:
    """Raise ``Denied`` unless the principal has used the cluster secret or the Unix socket."""
    if not isinstance(PRINCIPAL.get(), OperatorPrincipal):
        raise Denied(
            f"A token is not sufficient to {what}. Use --secret-file FILE, or --data-dir DIR on a "
            "node's machine."
        )


def denied_access(principal: Principal | None, request: AccessRequest) -> Denied:
    """Build the error for a request that the principal's grants do not cover."""
    name = request.name
    if request.operation in ("obtain", "check-token"):
        what = f"obtain a token of {shortened(name, 80)!r}"
        return denied_to(principal, what, Grant("deploy", name))
    # The commands that change an identity first read it by name, and --viewer would not help them.
    if request.operation == "list" and not name:
        return denied_to(principal, "list the identities", VIEWER)
    return denied_to(principal, "manage identities and authentication", ADMIN)


def _revokes_built_in(request: AccessRequest) -> bool:
    """Return True if the request revokes a built-in identity.

    Deleting a built-in identity would restore its default grants. It is therefore revoked by
    replacing its grants with an empty set.
    """
    return request.operation == "revoke" and request.name in IMPLIED


def _validated_command(request: AccessRequest, *, has_operators: bool) -> Command:
    """Validate an allow, rotate or revoke request and convert it to a command.

    ``has_operators`` is True if the cluster has a secret, which gives access without any admin.
    """
    # A workload's identity is named NAME@RULE. An admin may revoke it, but not create or change it.
    revokes_workload = request.operation == "revoke" and rule_name_of(request.name)
    if not revokes_workload:
        validate_identity_name(request.name)
    if _revokes_built_in(request):
        return PutIdentity(request.name, Grants(), sha256=b"", replaces=True)
    if request.operation == "revoke":
        return RevokeIdentity(request.name, has_operators)

    has_wrong_length = len(request.sha256) not in (0, SHA256_BYTES)
    has_needless_token = request.name in WITHOUT_TOKEN and request.sha256
    if has_wrong_length or has_needless_token:
        raise Invalid(
            f"The sha256 field has {len(request.sha256)} bytes. Send the SHA-256 hash of the "
            f"token, or leave the field empty for {' and '.join(map(repr, WITHOUT_TOKEN))}.",
            field="sha256",
        )
    if request.ms < 0:
        raise Invalid("The token lifetime must not be negative.", field="ms")

    if request.operation == "rotate":
        if not request.sha256:
            raise Invalid("A rotation requires the SHA-256 hash of the new token.", field="sha256")
        return AddCredential(request.name, request.sha256, request.ms)

    if request.name in WITHOUT_TOKEN and request.ms:
        raise Invalid("An identity without a token cannot expire. Omit the lifetime.", field="ms")
    grants = validate_identity(request.name, request.grants)
    return PutIdentity(
        request.name,
        grants,
        sha256=request.sha256,
        lifetime_ms=request.ms,
        replaces=request.replaces,
        previous=request.previous,
    )


class TokenView(msgspec.Struct, frozen=True):
    """One valid token of an identity."""

    holder: str
    """The machine or the deployer that obtained the token, which is empty for any other token."""
    ends_in_ms: int
    """The time until the token expires or a rotation ends it, or -1 for never."""


class _Listing(NamedTuple):
    """The identities that the principal may see, each with its tokens."""

    identities: list[tuple[IdentityView, list[TokenView]]]
    is_current: bool  # Whether a quorum has confirmed that no change is missing.


class _Result(NamedTuple):
    """The fields of ``AccessState`` that depend on the operation."""

    # The result of the committed command. For "allow", it is 1 if the identity was created or
    # changed. For "revoke", it is the number of removed instances.
    outcome: int = 0
    sent_to: Sequence[str] = ()  # The nodes that received the cluster secret.
    keys_failure: str = ""  # Why the keys of a new trust rule's issuer cannot be loaded.
    ended: Ended = Ended()  # The counts of what a change to a trust rule has removed.
    warning: str = ""


class IdentityOperations:
    def __init__(self, registry: NodeRegistry, issuers: TrustedIssuers) -> None:
        self._registry = registry
        self._node = registry.node
        self._issuers = issuers
        self.in_use = InUseCheck(registry)

    def attach(self) -> None:
        self.in_use.attach()

    async def handle(self, request: AccessRequest) -> AccessState:
        """Run an identity or security operation, and return the resulting ``AccessState``."""
        if request.operation in ("obtain", "check-token"):
            return await self._handle_for_holder(request)

        self._require_role(request)
        await self._catch_up()
        self._require_role(request)  # The first check may have used stale data.

        result = await self._perform(request)
        return self._state_after(request, result)

    async def listing(self) -> _Listing:
        """List the identities for display. Unlike ``handle``, this works without a quorum."""
        self._require_viewer()
        is_current = False
        if not self._node.freshness.is_cut_off():
            with contextlib.suppress(TimeoutError, Unavailable):
                async with asyncio.timeout(_CATCH_UP_S):
                    await self._catch_up()
                    is_current = True
        self._require_viewer()  # The first check may have used stale data.

        views = self._state_after(AccessRequest("list"), _Result()).identities
        return _Listing([(view, self._tokens_of(view.name)) for view in views], is_current)

    def _tokens_of(self, name: str) -> list[TokenView]:
        identity = self._node.catalog.identities.by_name.get(name)
        return [
            TokenView(credential.holder, left_ms(self._node, credential.until_ms) or -1)
            for credential in (() if identity is None else identity.credentials)
        ]

    async def _catch_up(self) -> None:
        """Wait until the catalog is up to date, and reload the current principal's grants."""
        principal = PRINCIPAL.get()
        await self._node.barrier()
        if principal is not None:
            principal.refresh()

    async def _perform(self, request: AccessRequest) -> _Result:
        match request.operation:
            case "secure":
                return _Result(sent_to=await self._secure(request))
            case "enforce":
                await self._enforce(request)
            case "open":
                await self._lower_mode(request)
            case "invite" | "rotate-secret" | "finish-rotation":
                return _Result(sent_to=await self._manage_secret(request))
            case "trust":
                return await self._add_rule(request)
            case "distrust":
                return await self._change_rule(request.name, DropTrustRule(request.name))
            case "allow":
                return await self._allow(request)
            case "rotate":
                return await self._rotate_token(request)
            case "revoke":
                return await self._revoke(request)
            case _:
                pass  # "list" changes nothing.
        return _Result()

    def _state_after(self, request: AccessRequest, result: _Result) -> AccessState:
        """Build the response, with the identity that a request names, or else with all of them."""
        node = self._node
        table = node.catalog.identities
        # Once the registry enforces grants, also list the built-in identities (``IMPLIED``), which
        # exist without being stored.
        known = {**IMPLIED, **table.by_name} if table.is_enforced else table.by_name
        # A viewer with a namespace sees its identities, and none of the cluster's trust rules.
        namespace = viewed_namespace(effective_identity(PRINCIPAL.get()).grants)
        rules = [] if namespace else oldest_first(table.rules.values())
        views = [
            self._view(identity)
            for name, identity in sorted(known.items())
            if request.name in ("", name) and namespace in ("", identity.grants.namespace)
        ]
        return AccessState(
            is_enforced=table.is_enforced,
            identities=views,
            outcome=result.outcome,
            fingerprint=node.fingerprint,
            mode=node.catalog.mode,
            sent_to=list(result.sent_to),
            addresses=self._addresses(),
            rules=[rule.without_catalog_state for rule in rules],
            keys_failure=result.keys_failure,
            ended=result.ended,
            warning=result.warning,
        )

    async def _handle_for_holder(self, request: AccessRequest) -> AccessState:
        """Store or check a holder's token. The result has only what a connection string needs."""
        node = self._node
        name = request.name
        validate_identity_name(name)
        if len(request.sha256) != SHA256_BYTES:
            raise Invalid("The request needs the SHA-256 hash of a token.", field="sha256")

        await self._catch_up()
        holder = self._authorized_holder(request)
        if request.operation == "obtain":
            validate_holder(holder)
            await self._commit(ObtainToken(name, request.sha256, holder))

        table = node.catalog.identities
        identity = table.by_name.get(name)
        credentials = () if identity is None else identity.credentials
        namespace = "" if identity is None else identity.grants.namespace
        # A holder needs a token that keeps working, so a token that will expire counts as invalid.
        is_valid = any(
            credential.sha256 == request.sha256 and not credential.until_ms
            for credential in credentials
        )
        # The caller need not be an admin, so reveal only the namespace. The zeros are placeholders.
        redacted_view = IdentityView(
            name, Grants(namespace=namespace), tokens=0, ends_in_ms=0, instances=0
        )
        return AccessState(
            is_enforced=table.is_enforced,
            identities=[redacted_view],
            outcome=int(is_valid),
            fingerprint=node.fingerprint,
            mode=node.catalog.mode,
            addresses=self._addresses(),
        )

    def _authorized_holder(self, request: AccessRequest) -> str:
        """Return the holder of the token in a request, or raise ``Denied``.

        An admin may name any holder. An identity with a ``deploy`` grant is its own holder.
        """
        principal = PRINCIPAL.get()
        grants = identity_grants(principal)
        is_deployer = bool(grants.deploy) and not grants.admin
        if principal is not None and is_deployer:
            if request.name not in grants.deploy:
                raise denied_access(principal, request)
            return principal.identity.name

        self._require_role(request)
        return request.holder

    def _addresses(self) -> tuple[str, ...]:
        if self._node.native_addresses:
            return self._node.native_addresses
        address = self._node.settings.address
        return (address,) if address else ()

    def audit(
        self, ago_ms: int, *, of_this_node: bool = False, newest_first: bool = False
    ) -> Iterator[bytes]:
        """Return the audit log lines of the last ``ago_ms`` milliseconds.

        If ``of_this_node`` is true, return the lines of this node's access log instead, which are
        always oldest first.
        """
        self._require_viewer()
        trail = self._node.audit_trail
        if trail is None:
            raise Rejected(
                f"Node {self._node.name} has no audit log because it has no data directory. Use "
                "a node that has one, if there is any (see docs/how-to/security.md#audit-log)."
            )
        since = time_text(max(0, self._node.wall_ms() - ago_ms))
        if of_this_node:
            return trail.access_log(since)
        lines = trail.lines(since, newest_first=newest_first)
        if namespace := viewed_namespace(effective_identity(PRINCIPAL.get()).grants):
            return excerpt(lines, namespace, visible_identities(self._node))
        return lines

    async def purge_revoked(self) -> None:
        """Remove the resources of the identities that have lost their trust rule."""
        while self._node.catalog.identities.revoked:
            done = await self._registry.write_as_node([PurgeRevoked()])
            unwrap(done.outcomes[0])

    def admit_rule(self, rule: TrustRule | None) -> TrustRule:
        """Return a trust rule if it is valid, and if an admin may add it to this registry."""
        if rule is None:
            raise Invalid("The request has no trust rule. Set the field 'rule'.", field="rule")
        validate_trust_rule(rule)
        if self._node.catalog.mode == "open" or not self._node.fingerprint:
            raise Rejected("Trust rules need a secured registry. Run 'waypost secure' first.")
        # The nodes send this file to the issuer. If any admin could set it, an admin could have the
        # cluster secret sent to a host of their choice.
        if rule.token_file:
            _require_operator("make the nodes send a file to an issuer")
        return rule

    async def _allow(self, request: AccessRequest) -> _Result:
        """Create an identity or change its grants, and warn if files would undo the change."""
        command = self._command_of(request)
        name = request.name
        # An addition stores the listed grants. Storing the implied ones of "dns" would extend them
        # from the nodes' own machines to all others.
        is_addition = request.previous is not None
        if is_addition and name not in self._node.catalog.identities.by_name:
            raise Rejected(
                f"The identity {name!r} has not been created, so there is nothing to add to. Omit "
                "--add, and list all of its permissions."
            )

        await self.in_use.require_harmless(command, anyway=request.anyway)
        outcome = await self._commit(command)

        has_changed = bool(outcome)
        source = self._node.catalog.declarations.sources.get(("identities", name))
        warning = ""
        if has_changed and source is not None:
            warning = (
                f"The files of the source {source.name!r} declare this identity, so applying them "
                "restores its grants. Make the same change there."
            )
        return _Result(outcome, warning=warning)

    async def _rotate_token(self, request: AccessRequest) -> _Result:
        """Give an identity a new token. The old tokens stay valid for ``request.ms``."""
        command = self._command_of(request)
        await self.in_use.require_harmless(command, anyway=request.anyway)

        warning = ""
        if request.ms:
            warning = await self._rotation_warning(request, overlap_ms=request.ms)
        return _Result(await self._commit(command), warning=warning)

    async def _revoke(self, request: AccessRequest) -> _Result:
        """Revoke an identity. The outcome is the number of removed instances."""
        outcome = await self._commit(self._command_of(request))
        if _revokes_built_in(request):
            # A built-in identity only loses its grants. That command removes no instances, and its
            # outcome is not a count.
            return _Result(outcome=0)
        return _Result(outcome)

    async def _commit(self, *commands: Command) -> int:
        """Write commands to the log, and return their highest outcome. Raise if one is refused."""
        done = await self._registry.write_setting(list(commands))
        return max(map(unwrap, done.outcomes))

    def _command_of(self, request: AccessRequest) -> Command:
        return _validated_command(request, has_operators=bool(self._node.fingerprint))

    async def _rotation_warning(self, request: AccessRequest, *, overlap_ms: int) -> str:
        """List the clients that still use an old token, and the tokens that stay valid."""
        identity = self._node.catalog.identities.by_name.get(request.name)
        if identity is None:
            return ""

        # The rotation ends all tokens except the new one and those that have a holder.
        ending_tokens = {
            credential.sha256: request.name
            for credential in identity.credentials
            if not credential.holder and credential.sha256 != request.sha256
        }
        sentences = list[str]()
        lines = await self.in_use.affected_by(Loss(tokens=ending_tokens), may_wait=False)
        if lines:
            overlap = format_time_left(max(overlap_ms, _ONE_MINUTE_MS))  # Never print "0 min".
            sentences.append(
                f"The previous tokens end within {overlap}. Give the new one to these "
                f"clients: {'; '.join(lines)}."
            )

        holders = _holders_of(identity)
        if holders:
            sentences.append(
                f"The tokens held by {shortened(', '.join(holders), 200)} stay valid. To end them "
                "too, rotate with --old 0s."
            )
        if identity.grants.deploy:
            sentences.append(
                f"The tokens that {request.name} has obtained stay valid. To end them too, rotate "
                "with --old 0s."
            )
        return " ".join(sentences)

    async def _add_rule(self, request: AccessRequest) -> _Result:
        """Add a trust rule even if its keys cannot be loaded, as the issuer may start later."""
        rule = self.admit_rule(request.rule)
        command = PutTrustRule(rule, request.replaces)
        await self.in_use.require_harmless(command, anyway=request.anyway)
        result = await self._change_rule(rule.name, command)
        return result._replace(keys_failure=await self._issuers.load(rule))

    async def _change_rule(self, rule: str, command: Command) -> _Result:
        """Commit a command, and remove the resources of the identities that it revokes."""
        node = self._node
        # Count what the rule's identities own now, because the command may remove it.
        before = dict[str, Ended]()
        token_hashes = list[bytes]()
        async for identity in cooperatively(list(node.catalog.identities.by_name.values())):
            if rule_name_of(identity.name) == rule:
                owners = node.catalog.owners
                name = identity.name
                locks = sum(kind == LOCK_SESSION for kind, _ in owners.resources_of(name))
                before[name] = Ended(instances=owners.total_of(name).instances, lock_sessions=locks)
                token_hashes += [credential.sha256 for credential in identity.credentials]

        outcome = await self._commit(command)
        await self.purge_revoked()

        table = node.catalog.identities
        gone = [counts for name, counts in before.items() if name not in table.by_name]
        ended = Ended(
            identities=len(gone),
            tokens=sum(token_hash not in table.by_token_hash for token_hash in token_hashes),
            instances=sum(counts.instances for counts in gone),
            lock_sessions=sum(counts.lock_sessions for counts in gone),
        )
        return _Result(outcome, ended=ended)

    def _require_role(self, request: AccessRequest) -> None:
        if not self._is_admin(or_viewer=request.operation == "list"):
            raise denied_access(PRINCIPAL.get(), request)

    def _require_viewer(self) -> None:
        if not self._is_admin(or_viewer=True):
            raise denied_to(PRINCIPAL.get(), "see the identities and the audit log", VIEWER)

    def _is_admin(self, *, or_viewer: bool) -> bool:
        """Return True for a principal with the role, or an open registry without an admin."""
        catalog = self._node.catalog
        grants = identity_grants(PRINCIPAL.get())
        if grants.admin or (or_viewer and grants.viewer):
            return True
        return catalog.mode == "open" and not catalog.identities.has_admin

    def _view(self, identity: Identity) -> IdentityView:
        remaining_ms = ends_in_ms(self._node, identity)
        return IdentityView(
            name=identity.name,
            grants=visible_identities(self._node).grants_of(identity.grants),
            tokens=len(identity.credentials),
            ends_in_ms=remaining_ms,
            instances=self._node.catalog.owners.total_of(identity.name).instances,
            is_expired=not remaining_ms and bool(identity.expired),
            holders=_holders_of(identity),
        )

    async def _secure(self, request: AccessRequest) -> list[str]:
        """Change from open to mixed mode, and return the nodes that were sent the secret."""
        security = self._node.peers.security
        await self.in_use.require_harmless(Secure(self._node.fingerprint), anyway=request.anyway)
        return await security.secure(may_send=request.sends_secret)

    async def _enforce(self, request: AccessRequest) -> None:
        """Change to enforced mode. If other nodes can join, the registry must be secured first."""
        node = self._node
        command = SetAccess(is_enforced=True, has_operators=bool(node.fingerprint))
        is_unsecured = not node.fingerprint or node.catalog.trust.is_reopened
        if is_unsecured and node.peers.are_possible and not node.catalog.identities.is_enforced:
            raise Rejected(
                "The nodes of this registry do not authenticate each other yet. Run 'waypost "
                "secure' first."
            )

        await self.in_use.require_harmless(command, anyway=request.anyway)
        if not request.anyway and node.engine.status.engine == "etcd":
            await node.engine.require_private_log()
        await self._commit(command)

    async def _lower_mode(self, request: AccessRequest) -> None:
        """Change from enforced to mixed mode, or from mixed to open mode.

        A registry without a cluster secret has no mixed mode, so it becomes open at once.
        """
        node = self._node
        if not node.fingerprint:
            await self._commit(SetAccess(is_enforced=False))
            return
        _require_operator("lower the security mode")

        if node.catalog.enforced and not request.anyway:
            raise Rejected(
                f"Mutual TLS is enforced for {shortened(', '.join(node.catalog.enforced), 200)}, "
                "and any client without a token could then end that. Run 'waypost mtls SERVICE "
                "--back' first, or pass --anyway."
            )

        if node.catalog.mode == "enforced":
            # A registry that was enforced from its start has never recorded ``Secure``, and would
            # skip mixed mode without it.
            await self._commit(SetAccess(is_enforced=False), Secure(node.fingerprint))
        else:
            await self._commit(Reopen())

    async def _manage_secret(self, request: AccessRequest) -> list[str]:
        """Invite a node, or begin or finish a rotation. Return the nodes that got a new secret."""
        security = self._node.peers.security
        if not self._node.fingerprint or self._node.catalog.trust.is_reopened:
            raise Rejected(
                "This registry does not use a cluster secret. Run 'waypost secure' first."
            )
        # In open mode, any client can make itself an admin, so admin rights do not suffice.
        if self._node.catalog.mode == "open":
            _require_operator("share the secret of an open registry")

        if request.operation == "rotate-secret":
            # This command is never committed. It only serves to find the clients of the old secret.
            trial = RotateSecret(
                fingerprint="", previous=self._node.fingerprint, node_keys=(), epoch=0
            )
            await self.in_use.require_harmless(trial, anyway=request.anyway)
            return await security.rotate(request.secret, request.without, request.learners)
        if request.operation == "invite":
            security.require_joinable()
            await self._commit(PutInvite(request.sha256, request.name, INVITE_MS))
        else:  # "finish-rotation"
            await self.in_use.require_harmless(FinishRotation(), anyway=request.anyway)
            await self._commit(FinishRotation())
        return []


def _holders_of(identity: Identity) -> tuple[str, ...]:
    return tuple(
        sorted(credential.holder for credential in identity.credentials if credential.holder)
    )
