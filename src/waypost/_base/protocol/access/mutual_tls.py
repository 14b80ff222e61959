"""The names and the messages of mutual TLS between services. See ``design/mtls.md``.

An inbound proxy accepts the TLS connections of callers in front of a program. It polls the registry
for the service's *admission*, the list of the identities that may call it. If mutual TLS is
enforced for the service, the proxy refuses all other callers.

The admission has each identity's *stamp*, a value that the identity's certificates contain.
Changing the stamp revokes all those certificates, because they then no longer match.
"""

import re
from collections.abc import Sequence
from hashlib import sha256
from typing import Final, Literal

import msgspec

from waypost.errors import Invalid
from waypost.model import MTLS_KEY, SITE_KEY, Instance, InstanceId, Revision, ServiceName

# How long a certificate lasts. Clients renew it daily, so they survive an outage of six days. The
# catalog keeps former holders for this long, so a change needs a new cluster version.
LIFETIME_S: Final = 7 * 86_400
RENEW_S: Final = 86_400  # How often a client renews its certificate.
# The age at which a certificate needs attention. Until then, a failed renewal may be an outage.
OVERDUE_S: Final = 2 * RENEW_S

# How long before its issue a certificate is valid, which allows for clocks that differ.
BACKDATED_S: Final = 3_600

# The purpose of a signing request, so that it cannot be used for another kind of certificate.
PURPOSE: Final = b"mutual TLS"
# How long an inbound proxy reports a caller after its last connection. It covers a nightly job.
REMEMBERED_S: Final = 86_400
# The maximum size of a request, which fits all callers that an inbound proxy remembers.
MESSAGE_BYTES_MAX: Final = 128 << 10

# How long an inbound proxy waits for a caller's first bytes. After that, it assumes a protocol in
# which the server sends first, and connects to the program.
SILENCE_S: Final = 1.0

SPARE_S: Final = 60.0  # How long an unused TLS connection to an inbound proxy stays open.

# The most spare connections per client or local port. Most programs have fewer concurrent calls.
SPARES_MAX: Final = 128

# How long a spare connection may take to return the status line. Most callers then still have time
# for a handshake.
REUSE_S: Final = 0.5

# The same limit for a distant inbound proxy, in round trips. The status line needs one.
_REUSE_ROUND_TRIPS: Final = 1.25

NO_STAMP: Final = "0"  # The stamp of an identity that is not in the catalog, and so has no grant.

# The advice in the error for a failed handshake.
CHECK_CLOCKS: Final = (
    "Check the clocks of both machines, and that no other program has the address."
)

# The protocol names that a TLS handshake negotiates (ALPN)
HTTP1: Final = "http/1.1"
HTTP2: Final = "h2"

# The protocol of an outbound proxy, or of a Python client that reuses TLS. Such a caller gets a
# status line.
PROXIED: Final = "waypost"

# The first word of the status line. A reason follows ``DENIED`` and ``UNAVAILABLE``.
ACCEPTED: Final = b"200"
DENIED: Final = b"403"
UNAVAILABLE: Final = b"503"

_IDENTITY: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,320}")
_ADDRESS: Final = re.compile(r"[0-9a-f.:]{0,45}(%[\w.-]{1,16})?", re.ASCII)


class SignRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request for a certificate of the connection's identity."""

    request: bytes  # A signing request (RFC 2986) in DER encoding, for `PURPOSE`.
    service: ServiceName = ""  # The full name that the client serves, or "" if it only calls.


class Signed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to a ``SignRequest``. The certificates are in PEM encoding."""

    chain: bytes
    roots: bytes
    identity: str
    stamp: str


# The verdict is "verified" if a caller has a current certificate and the grant. Enforcement refuses
# all other callers.
Verdict = Literal["verified", "no grant", "revoked", "plaintext"]


class SeenCaller(msgspec.Struct, frozen=True, gc=False):
    """A caller that the instances of a service have seen during the past day."""

    name: str
    """The identity, or the address of a plaintext caller."""
    verdict: Verdict
    """``verified`` if the caller has a certificate and the grant, or ``revoked`` if its certificate
    is no longer valid. Enforcement refuses all but verified callers."""
    ago_s: int
    """The time since the caller's latest connection has ended, or 0 if one is open."""


class ReportedCaller(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A caller as one inbound proxy has last seen it."""

    name: str
    stamp: str  # The stamp in the caller's certificate, or "" for plaintext.
    was_verified: bool
    ago_s: int


class InboundReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The request with which an inbound proxy confirms its ``Admission``, and polls for another."""

    service: ServiceName
    known: bytes  # The `digest` of the admission that the proxy applies.
    id: InstanceId = ""  # The instance's id, or "" until it is registered.
    incarnation: int = 0
    enforced_at: Revision = 0  # The `enforced_at` of the admission that the proxy applies.
    expects_enforcement: bool = False  # Whether the instance's own file has `mtls = "enforced"`.
    callers: tuple[ReportedCaller, ...] = ()
    bypasses: tuple[int, ...] = ()  # The ports on which other machines reach the program itself.
    certificate_age_s: int = 0
    # Whether the program is deployed, but its machine lacks the rules that protect its port.
    is_open_to_neighbors: bool = False


class Admission(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The callers that may connect to a service."""

    # The revision at which the enforcement began, or 0 if every caller is admitted. Each proxy
    # confirms the enforcement by reporting this value. With a flag instead, an old report would
    # count again after the enforcement has been switched off and on.
    enforced_at: Revision
    # The stamp of each identity whose `calls` grant covers the service, and of its holders.
    stamps: dict[str, str]
    # The fingerprints of the current and the previous cluster secret. If they change, the proxy
    # must renew its certificate to receive the new root certificates.
    fingerprints: tuple[str, str]
    keeps_connections: bool = False  # The service's call setting `keep_connections`.

    @property
    def is_enforced(self) -> bool:
        return self.enforced_at > 0

    @property
    def digest(self) -> bytes:
        return sha256(msgspec.msgpack.encode(self, order="sorted")).digest()


class ProtectionRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to show or change whether a service is enforced. The response is ``Protection``."""

    service: ServiceName
    is_enforced: bool | None = None  # The new setting, or None to only show the state.
    anyway: bool = False  # Whether to proceed even if the change would cut off callers.


class Protection(msgspec.Struct, frozen=True, gc=False):
    """The state of mutual TLS for a service."""

    service: ServiceName
    setting: Literal["enforced", "optional"]
    """The setting in the registry, which the instances may not have received."""
    is_enforced: bool
    """Whether all instances have confirmed that they admit only verified callers."""
    protected: int
    """The number of instances whose inbound proxy has reported."""
    unprotected: int
    """The number of other instances."""
    unconfirmed: list[InstanceId]
    """Up to 100 instances that have not confirmed the setting."""
    outdated: list[InstanceId]
    """Up to 100 instances that enforce mutual TLS with outdated callers or settings."""
    unreported: list[InstanceId]
    """Up to 100 instances whose latest callers may be missing from ``callers``."""
    is_expected: bool
    """Whether the file of an instance has ``mtls = "enforced"``."""
    bypasses: list[int] | None
    """The ports on which other machines can reach a program without TLS, or None if hidden."""
    callers: list[SeenCaller] | None
    """The callers, the verified ones last, or None if the client may not see them."""
    open_to_neighbors: list[InstanceId] = []
    """Up to 100 deployed instances whose own port the other programs of their machine can reach."""


decode_sign_request: Final = msgspec.msgpack.Decoder(SignRequest).decode
decode_signed: Final = msgspec.msgpack.Decoder(Signed).decode
decode_inbound_report: Final = msgspec.msgpack.Decoder(InboundReport).decode
decode_admission: Final = msgspec.msgpack.Decoder(Admission | None).decode
decode_protection_request: Final = msgspec.msgpack.Decoder(ProtectionRequest).decode
decode_protection: Final = msgspec.msgpack.Decoder(Protection).decode


def validate_callers(callers: Sequence[ReportedCaller]) -> None:
    """Raise ``Invalid`` if a caller's name is neither an identity nor an IP address.

    Operators see these names in suggested commands, so a name must not contain shell syntax.
    """
    for caller in callers:
        pattern = _IDENTITY if caller.stamp else _ADDRESS
        if not pattern.fullmatch(caller.name):
            raise Invalid(
                "A caller has a malformed name. Send an identity or an IP address.", field="callers"
            )


def server_name_of(service: ServiceName) -> str:
    """Return the DNS name in a provider's certificate, for a service's full name.

    The name is a hash, because not every service name is a DNS name, and because Python and gRPC
    cannot match a URI during the handshake.
    """
    return f"{sha256(service.encode()).hexdigest()[:32]}.waypost"


def spiffe_id_of(cluster: str, identity: str) -> str:
    """Return an identity's SPIFFE ID. A workload's ``NAME@RULE`` has the path ``RULE/NAME``."""
    path = "/".join(reversed(identity.split("@")))
    return f"spiffe://{cluster}/{path}"


def identity_in(spiffe_id: str) -> str:
    """Reverse ``spiffe_id_of``. The cluster id is ignored, because a restore changes it."""
    path_segments = spiffe_id.split("/")[3:]  # These follow "spiffe://CLUSTER/".
    return "@".join(reversed(path_segments))


def has_mutual_tls(instance: Instance) -> bool:
    """Return True if an inbound proxy with this registry's certificates serves an instance."""
    # ``SITE_KEY`` marks an instance from another site, which has its own registry.
    return MTLS_KEY in instance.meta and SITE_KEY not in instance.meta


def reuse_limit_s(connect_timeout_s: float, round_trip_s: float) -> float:
    """Return how long a caller waits for the status line of a spare before it connects again."""
    nearby_s = min(REUSE_S, connect_timeout_s / 2)
    return max(nearby_s, _REUSE_ROUND_TRIPS * round_trip_s)
