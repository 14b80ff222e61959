"""Convert the access requests of admins to commands, authorize them and commit them."""

from typing import Final

from waypost._protocol.access.credentials import WITHOUT_TOKEN
from waypost._protocol.access.identities import IMPLIED, Grants
from waypost._protocol.access.identity_validation import validate_identity, validate_identity_name
from waypost._protocol.access.trust_rules import rule_name_of
from waypost._protocol.native.admin_wire import AccessRequest
from waypost._protocol.native.commands import AddCredential, Command, PutIdentity, RevokeIdentity
from waypost._server.registry.auth.principals import PRINCIPAL, OperatorPrincipal
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.writes.errors import unwrap
from waypost.errors import Denied, Invalid

SHA256_BYTES: Final = 32


async def commit(registry: NodeRegistry, *commands: Command) -> int:
    """Write commands to the log, and return their highest outcome. Raise if one is refused."""
    done = await registry.write_setting(list(commands))
    return max(map(unwrap, done.outcomes))


def require_operator(what: str) -> None:
    """Raise ``Denied`` unless the principal has used the cluster secret or the Unix socket."""
    if not isinstance(PRINCIPAL.get(), OperatorPrincipal):
        raise Denied(
            f"A token is not sufficient to {what}. Use --secret-file FILE, or --data-dir DIR on a "
            "node's machine."
        )


def revokes_built_in(request: AccessRequest) -> bool:
    """Return True if the request revokes a built-in identity.

    Deleting a built-in identity would restore its default grants. It is therefore revoked by
    replacing its grants with an empty set.
    """
    return request.operation == "revoke" and request.name in IMPLIED


def command_of(request: AccessRequest, *, has_operators: bool) -> Command:
    """Validate an allow, rotate or revoke request and convert it to a command.

    ``has_operators`` is True if the cluster has a secret, which gives access without any admin.
    """
    # A workload's identity is named NAME@RULE. An admin may revoke it, but not create or change it.
    revokes_workload = request.operation == "revoke" and rule_name_of(request.name)
    if not revokes_workload:
        validate_identity_name(request.name)
    if revokes_built_in(request):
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
