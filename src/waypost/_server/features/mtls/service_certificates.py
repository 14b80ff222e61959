"""Sign the certificates with which services authenticate each other.

Any node can sign, without a write or a quorum, because the CA is derived from the cluster secret.
"""

import datetime
from typing import Final

from cryptography.hazmat.primitives.serialization import Encoding

from waypost._base.protocol.access import mutual_tls
from waypost._base.protocol.access.certificates import (
    registry_certificate,
    requested_key,
    service_certificate,
)
from waypost._base.protocol.access.credentials import ANYONE
from waypost._base.protocol.access.holder_certificates import holder_key, holder_name_and_stamp
from waypost._base.protocol.access.identities import Grants, Identity, may_register
from waypost._base.protocol.access.mutual_tls import Signed, SignRequest
from waypost._base.protocol.versions import V2
from waypost._server.catalog.access.advice import Grant
from waypost._server.registry.auth.principals import PRINCIPAL, Principal, denied_to
from waypost._server.registry.node import Node
from waypost.errors import Rejected, Unavailable
from waypost.model import validate_service

_NOT_SECURED: Final = (
    "Mutual TLS needs a secured registry. Run 'waypost secure' and then 'waypost secure --enforce'."
)


def require_secured(node: Node) -> None:
    """Raise ``Rejected`` unless the registry has a cluster secret and enforces its grants."""
    if node.catalog.mode != "enforced" or not node.fingerprint:
        raise Rejected(_NOT_SECURED)


def name_and_stamp(node: Node, principal: Principal | None) -> tuple[str, str]:
    """Return the name and the stamp in a principal's next certificate."""
    if principal is None:
        return ANYONE, mutual_tls.NO_STAMP

    identity = principal.identity
    if identity.stamp and node.catalog.version >= V2:
        for token in identity.credentials:
            if token.holder and token.sha256 == principal.sha256:
                return holder_name_and_stamp(identity, holder_key(token))
    return identity.name, identity.stamp or mutual_tls.NO_STAMP


async def sign(node: Node, request: SignRequest) -> Signed:
    """Return a certificate for the current principal.

    If the request names no service, the certificate can only be used to call other services.

    Raises:
        Rejected: The registry has no cluster secret, or does not enforce its grants.
        Denied: The principal may not register the requested service.
        Invalid: The request is malformed.
        Unavailable: The node has not received the current cluster secret yet.
    """
    principal = PRINCIPAL.get()
    keys = node.keys
    service = validate_service(request.service) if request.service else ""

    # Signing is allowed in a lower mode than "enforced", so that running programs can still renew
    # their certificates after 'waypost secure --back'. It is refused only without a secret, or for
    # a service in open mode, which does not check grants.
    if keys.present is None or (service and node.catalog.mode == "open"):
        raise Rejected(_NOT_SECURED)
    if node.catalog.trust.fingerprint not in ("", keys.fingerprint):
        raise Unavailable("This node has an outdated cluster secret. Try another node.")

    identity = Identity(ANYONE, Grants(), generation=0) if principal is None else principal.identity
    if service and not (identity.grants.admin or may_register(identity.grants, service)):
        raise denied_to(principal, f"serve {service!r}", Grant("register", service))

    signer = keys.present.services_key
    name, stamp = name_and_stamp(node, principal)
    now = datetime.datetime.fromtimestamp(node.wall_ms() / 1000, datetime.UTC)
    chain = [
        service_certificate(
            mutual_tls.spiffe_id_of(node.cluster, name),
            stamp,
            mutual_tls.server_name_of(service) if service else "",
            requested_key(request.request, mutual_tls.PURPOSE),
            signer,
            now - datetime.timedelta(seconds=mutual_tls.BACKDATED_S),
            now + datetime.timedelta(seconds=mutual_tls.LIFETIME_S),
        )
    ]

    roots = [registry_certificate(signer)]
    if keys.previous is not None:  # Some clients have not renewed since the rotation.
        chain.append(registry_certificate(signer, keys.previous.services_key))
        roots.append(registry_certificate(keys.previous.services_key))

    chain_pem = b"".join(certificate.public_bytes(Encoding.PEM) for certificate in chain)
    roots_pem = b"".join(certificate.public_bytes(Encoding.PEM) for certificate in roots)
    return Signed(chain_pem, roots_pem, identity.name, stamp)
