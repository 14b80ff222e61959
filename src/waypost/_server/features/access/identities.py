"""Admin operations on identities, grants and the registry's security mode.

There are three security modes. In *open* mode, nobody has to authenticate. In *mixed* mode, the
nodes authenticate each other with the cluster secret, and in *enforced* mode the grants also limit
every client. A node has a *fingerprint* if the cluster has a secret.

An *operator* has authenticated with that secret or through the Unix socket, and may do more than an
admin with a token. A *holder* is a machine for which a separate token of an identity was obtained.

While an open registry has no admin, any client may call these operations. This is how the first
admin is created.
"""

from collections.abc import Iterator
from typing import Final

from waypost._protocol.access.credentials import WITHOUT_TOKEN
from waypost._protocol.access.identities import IMPLIED, Grants, Identity
from waypost._protocol.access.identity_validation import (
    validate_holder,
    validate_identity,
    validate_identity_name,
)
from waypost._protocol.access.trust_rule_validation import validate_trust_rule
from waypost._protocol.access.trust_rules import TrustRule, oldest_first, rule_name_of
from waypost._protocol.durations import format_time_left
from waypost._protocol.native.admin_wire import AccessRequest, AccessState, Ended, IdentityView
from waypost._protocol.native.commands import (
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
from waypost._server.catalog.permissions import denied
from waypost._server.catalog.tables.ownership import LOCK_SESSION
from waypost._server.features.access.in_use import InUseCheck, Loss
from waypost._server.features.access.trusted_issuers import TrustedIssuers
from waypost._server.registry.audit.trail import time_text
from waypost._server.registry.auth.principals import PRINCIPAL, OperatorPrincipal, identity_grants
from waypost._server.registry.auth.token_expiry import ends_in_ms
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.peer_interfaces import PeerChannels
from waypost._server.registry.writes.errors import unwrap
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Denied, Invalid, Rejected, shortened

INVITE_MS: Final = 3_600_000
"""The lifetime of an invite.

One hour is long enough to set up a machine, and short enough to limit the risk of a leaked invite.
"""
_SHA256_BYTES: Final = 32


class IdentityOperations:
    """The identity and security operations that a node exposes to its APIs."""

    def __init__(
        self, registry: NodeRegistry, peers: PeerChannels, issuers: TrustedIssuers
    ) -> None:
        self._registry = registry
        self._node = registry.node
        self._issuers = issuers
        self.in_use = InUseCheck(registry, peers)

    async def handle(self, request: AccessRequest) -> AccessState:
        """Run an identity or security operation, and return the resulting ``AccessState``."""
        if request.operation in ("obtain", "check-token"):
            return await self._handle_for_holder(request)

        is_read = request.operation == "list"
        self._require_admin(or_viewer=is_read)
        node = self._node
        principal = PRINCIPAL.get()
        await node.barrier()
        if principal is not None:
            principal.refresh()
        self._require_admin(or_viewer=is_read)  # The first check may have used stale data.

        # Each operation sets only some of these fields, which ``AccessState`` describes.
        outcome = 0
        sent_to = list[str]()
        keys_failure = ""
        ended = Ended()
        warning = ""
        match request.operation:
            case "list":
                pass
            case "secure":
                sent_to = await self._secure(request)
            case "enforce":
                await self._enforce(request)
            case "open":
                await self._lower_mode(request)
            case "invite" | "rotate-secret" | "finish-rotation":
                sent_to = await self._manage_secret(request)
            case "trust":
                # Add the rule even if its keys cannot be loaded, as the issuer may start later.
                rule = self.admit_rule(request.rule)
                command = PutTrustRule(rule, request.replaces)
                await self._require_harmless(request, command)
                outcome, ended = await self._change_rule(rule.name, command)
                keys_failure = await self._issuers.load(rule)
            case "distrust":
                outcome, ended = await self._change_rule(request.name, DropTrustRule(request.name))
            case "allow" | "rotate" | "revoke":
                outcome, warning = await self._change_identity(request)
                if _revokes_built_in(request):
                    outcome = 0  # The outcome of a revocation is the number of removed instances.

        table = node.catalog.identities
        known = {**IMPLIED, **table.by_name} if table.is_enforced else table.by_name
        views = [
            self._view(identity)
            for name, identity in sorted(known.items())
            if request.name in ("", name)
        ]
        return AccessState(
            is_enforced=table.is_enforced,
            identities=views,
            outcome=outcome,
            fingerprint=node.fingerprint,
            mode=node.catalog.mode,
            sent_to=sent_to,
            addresses=self._addresses(),
            rules=[rule.as_added for rule in oldest_first(table.rules.values())],
            keys_failure=keys_failure,
            ended=ended,
            warning=warning,
        )

    async def _handle_for_holder(self, request: AccessRequest) -> AccessState:
        """Store or check a holder's token. The result has only what a connection string needs."""
        node = self._node
        principal = PRINCIPAL.get()
        name = request.name
        validate_identity_name(name)
        if len(request.sha256) != _SHA256_BYTES:
            raise Invalid("The request needs the SHA-256 hash of a token.", field="sha256")

        await node.barrier()
        if principal is not None:
            principal.refresh()

        # An admin may name any holder. An identity with a ``deploy`` grant is its own holder.
        holder = request.holder
        grants = identity_grants(principal)
        if principal is None or grants.admin or not grants.deploy:
            self._require_admin(or_viewer=False)
        elif name in grants.deploy:
            holder = principal.identity.name
        else:
            raise denied(principal.identity, f"obtain a token of {name!r}", f"--deploy {name}")

        if request.operation == "obtain":
            validate_holder(holder)
            await self._commit(ObtainToken(name, request.sha256, holder))

        table = node.catalog.identities
        identity = table.by_name.get(name) or Identity(name, Grants(), generation=0)
        # Only a token without an expiry counts as valid.
        is_valid = any(
            credential.sha256 == request.sha256 and not credential.until_ms
            for credential in identity.credentials
        )
        only_namespace = Grants(namespace=identity.grants.namespace)
        return AccessState(
            is_enforced=table.is_enforced,
            identities=[IdentityView(name, only_namespace, tokens=0, ends_in_ms=0, instances=0)],
            outcome=int(is_valid),
            fingerprint=node.fingerprint,
            mode=node.catalog.mode,
            addresses=self._addresses(),
        )

    def _addresses(self) -> tuple[str, ...]:
        if self._node.native_addresses:
            return self._node.native_addresses
        address = self._node.settings.address
        return (address,) if address else ()

    def audit(self, ago_ms: int, *, of_this_node: bool = False) -> Iterator[bytes]:
        """Return the audit log lines of the last ``ago_ms`` milliseconds.

        If ``of_this_node`` is true, return the lines of this node's access log instead.
        """
        self._require_admin(or_viewer=True)
        trail = self._node.audit_trail
        if trail is None:
            raise Rejected(
                f"Node {self._node.name} has no audit log because it has no data directory. Use "
                "a node that has one, if there is any (see docs/how-to/security.md#audit-log)."
            )
        since = time_text(max(0, self._node.wall_ms() - ago_ms))
        return trail.access_log(since) if of_this_node else trail.lines(since)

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

    async def _change_identity(self, request: AccessRequest) -> tuple[int, str]:
        """Commit an allow, rotate or revoke request, and return its outcome and a warning."""
        command = _command_of(request, has_operators=bool(self._node.fingerprint))
        warning = ""
        if request.operation != "revoke":
            await self._require_harmless(request, command)
        if request.operation == "rotate" and request.ms:  # The old tokens stay valid for a while.
            warning = await self._rotation_warning(request)

        outcome = await self._commit(command)
        source = self._node.catalog.declarations.sources.get(("identities", request.name))
        if request.operation == "allow" and outcome and source is not None:
            warning = (
                f"The files of the source {source.name!r} declare this identity, so applying them "
                "restores its grants. Make the same change there."
            )
        return outcome, warning

    async def _rotation_warning(self, request: AccessRequest) -> str:
        """List the clients that still use an old token, and the tokens that stay valid."""
        identity = self._node.catalog.identities.by_name.get(request.name)
        if identity is None:
            return ""

        older = [credential.sha256 for credential in identity.credentials if not credential.holder]
        loss = Loss(
            tokens={
                token_hash: request.name for token_hash in older if token_hash != request.sha256
            }
        )
        sentences = list[str]()
        if lines := await self.in_use.affected_by(loss, may_wait=False):
            overlap = format_time_left(max(request.ms, 60_000))
            sentences.append(
                f"The previous tokens end within {overlap}. Give the new one to these "
                f"clients: {'; '.join(lines)}."
            )

        if holders := _holders_of(identity):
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

    async def _change_rule(self, rule: str, command: Command) -> tuple[int, Ended]:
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
        return outcome, Ended(
            identities=len(gone),
            tokens=sum(token_hash not in table.by_token_hash for token_hash in token_hashes),
            instances=sum(counts.instances for counts in gone),
            lock_sessions=sum(counts.lock_sessions for counts in gone),
        )

    # Changing the security mode

    async def _secure(self, request: AccessRequest) -> list[str]:
        """Change from open to mixed mode, and return the nodes that were sent the secret."""
        security = self._node.peers.security
        await self._require_harmless(request, Secure(self._node.fingerprint))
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

        await self._require_harmless(request, command)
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
            await self._commit(SetAccess(is_enforced=False), Secure(node.fingerprint))
        else:
            await self._commit(Reopen())

    # The cluster secret

    async def _manage_secret(self, request: AccessRequest) -> list[str]:
        """Invite a node, or begin or finish a rotation. Return the nodes that got a new secret."""
        security = self._node.peers.security
        if not self._node.fingerprint or self._node.catalog.trust.is_reopened:
            raise Rejected(
                "This registry does not use a cluster secret. Run 'waypost secure' first."
            )
        # In open mode, any client can make itself an admin, so admin rights are not sufficient
        # here.
        if self._node.catalog.mode == "open":
            _require_operator("share the secret of an open registry")

        if request.operation == "rotate-secret":
            # This command is never committed. It only shows the check that the secret would end.
            trial = RotateSecret(
                fingerprint="", previous=self._node.fingerprint, node_keys=(), epoch=0
            )
            await self._require_harmless(request, trial)
            return await security.rotate(request.secret, request.without, request.learners)
        if request.operation == "invite":
            security.require_joinable()
            await self._commit(PutInvite(request.sha256, request.name, INVITE_MS))
        else:
            await self._require_harmless(request, FinishRotation())
            await self._commit(FinishRotation())
        return []

    async def _require_harmless(self, request: AccessRequest, command: Command) -> None:
        """Raise ``Rejected`` if a command would cut off clients, unless the request allows that."""
        if not request.anyway:
            await self.in_use.require_harmless(command)

    async def _commit(self, *commands: Command) -> int:
        """Write commands to the log, and return their highest outcome. Raise if one is refused."""
        done = await self._registry.write_setting(list(commands))
        return max(map(unwrap, done.outcomes))

    def _require_admin(self, *, or_viewer: bool) -> None:
        """Raise ``Denied`` without the role, unless the registry is open and has no admin yet."""
        principal = PRINCIPAL.get()
        catalog = self._node.catalog
        grants = identity_grants(principal)
        if grants.admin or (or_viewer and grants.viewer):
            return
        if catalog.identities.has_admin or catalog.mode != "open":
            raise Denied(
                "Only an admin may change identities, and only an admin or a viewer may see them "
                "and the audit log. Use an admin token, --secret-file FILE, or --data-dir DIR on "
                "a node's machine."
            )

    def _view(self, identity: Identity) -> IdentityView:
        left_ms = ends_in_ms(self._node, identity)
        return IdentityView(
            name=identity.name,
            grants=identity.grants,
            tokens=len(identity.credentials),
            ends_in_ms=left_ms,
            instances=self._node.catalog.owners.total_of(identity.name).instances,
            is_expired=not left_ms and bool(identity.expired),
            holders=_holders_of(identity),
        )


def _holders_of(identity: Identity) -> tuple[str, ...]:
    return tuple(
        sorted(credential.holder for credential in identity.credentials if credential.holder)
    )


def _require_operator(what: str) -> None:
    if not isinstance(PRINCIPAL.get(), OperatorPrincipal):
        raise Denied(
            f"A token is not sufficient to {what}. Use --secret-file FILE, or --data-dir DIR on a "
            "node's machine."
        )


def _revokes_built_in(request: AccessRequest) -> bool:
    """Return True if the request revokes a built-in identity.

    Deleting a built-in identity would restore its default grants. It is therefore revoked by
    replacing its grants with an empty set.
    """
    return request.operation == "revoke" and request.name in IMPLIED


def _command_of(request: AccessRequest, *, has_operators: bool) -> Command:
    """Validate an allow, rotate or revoke request and convert it to a command."""
    # A workload's identity is named NAME@RULE. An admin may revoke it, but not create or change it.
    revokes_workload = request.operation == "revoke" and rule_name_of(request.name)
    if not revokes_workload:
        validate_identity_name(request.name)
    if _revokes_built_in(request):
        return PutIdentity(request.name, Grants(), sha256=b"", replaces=True)
    if request.operation == "revoke":
        return RevokeIdentity(request.name, has_operators)

    has_wrong_length = len(request.sha256) not in (0, _SHA256_BYTES)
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
