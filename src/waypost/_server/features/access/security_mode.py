"""Change the registry's security mode, and manage the cluster secret.

There are three security modes:

- In *open* mode, nobody has to authenticate.
- In *mixed* mode, the nodes authenticate each other with the cluster secret.
- In *enforced* mode, the grants also limit every client.

A node has a *fingerprint* if the cluster has a secret. A registry is *reopened* if it has a secret,
but has returned to open mode. An *operator* has authenticated with the secret or through the Unix
socket, and may do more than an admin with a token.
"""

from typing import Final

from waypost._protocol.native.admin_wire import AccessRequest
from waypost._protocol.native.commands import (
    FinishRotation,
    PutInvite,
    Reopen,
    RotateSecret,
    Secure,
    SetAccess,
)
from waypost._server.features.access.admin_requests import commit, require_operator
from waypost._server.features.access.in_use import InUseCheck
from waypost._server.registry.operations.services import NodeRegistry
from waypost.errors import Rejected, shortened

INVITE_MS: Final = 3_600_000
"""The lifetime of an invite.

One hour is long enough to set up a machine, and short enough to limit the risk of a leaked invite.
"""


class SecurityMode:
    """The operations on the mode and the secret. The caller must check for admin rights."""

    def __init__(self, registry: NodeRegistry, in_use: InUseCheck) -> None:
        self._registry = registry
        self._node = registry.node
        self._in_use = in_use

    async def secure(self, request: AccessRequest) -> list[str]:
        """Change from open to mixed mode, and return the nodes that were sent the secret."""
        security = self._node.peers.security
        await self._in_use.require_harmless(Secure(self._node.fingerprint), anyway=request.anyway)
        return await security.secure(may_send=request.sends_secret)

    async def enforce(self, request: AccessRequest) -> None:
        """Change to enforced mode. If other nodes can join, the registry must be secured first."""
        node = self._node
        command = SetAccess(is_enforced=True, has_operators=bool(node.fingerprint))
        is_unsecured = not node.fingerprint or node.catalog.trust.is_reopened
        if is_unsecured and node.peers.are_possible and not node.catalog.identities.is_enforced:
            raise Rejected(
                "The nodes of this registry do not authenticate each other yet. Run 'waypost "
                "secure' first."
            )

        await self._in_use.require_harmless(command, anyway=request.anyway)
        if not request.anyway and node.engine.status.engine == "etcd":
            await node.engine.require_private_log()
        await commit(self._registry, command)

    async def lower(self, request: AccessRequest) -> None:
        """Change from enforced to mixed mode, or from mixed to open mode.

        A registry without a cluster secret has no mixed mode, so it becomes open at once.
        """
        node = self._node
        if not node.fingerprint:
            await commit(self._registry, SetAccess(is_enforced=False))
            return
        require_operator("lower the security mode")

        if node.catalog.enforced and not request.anyway:
            raise Rejected(
                f"Mutual TLS is enforced for {shortened(', '.join(node.catalog.enforced), 200)}, "
                "and any client without a token could then end that. Run 'waypost mtls SERVICE "
                "--back' first, or pass --anyway."
            )

        if node.catalog.mode == "enforced":
            # A registry that was enforced from its start has never recorded ``Secure``, and would
            # skip mixed mode without it.
            await commit(self._registry, SetAccess(is_enforced=False), Secure(node.fingerprint))
        else:
            await commit(self._registry, Reopen())

    async def manage_secret(self, request: AccessRequest) -> list[str]:
        """Invite a node, or begin or finish a rotation. Return the nodes that got a new secret."""
        security = self._node.peers.security
        if not self._node.fingerprint or self._node.catalog.trust.is_reopened:
            raise Rejected(
                "This registry does not use a cluster secret. Run 'waypost secure' first."
            )
        # In open mode, any client can make itself an admin, so admin rights are not sufficient
        # here.
        if self._node.catalog.mode == "open":
            require_operator("share the secret of an open registry")

        if request.operation == "rotate-secret":
            # This command is never committed. It only serves to find the clients of the old secret.
            trial = RotateSecret(
                fingerprint="", previous=self._node.fingerprint, node_keys=(), epoch=0
            )
            await self._in_use.require_harmless(trial, anyway=request.anyway)
            return await security.rotate(request.secret, request.without, request.learners)
        if request.operation == "invite":
            security.require_joinable()
            await commit(self._registry, PutInvite(request.sha256, request.name, INVITE_MS))
        else:  # "finish-rotation"
            await self._in_use.require_harmless(FinishRotation(), anyway=request.anyway)
            await commit(self._registry, FinishRotation())
        return []
