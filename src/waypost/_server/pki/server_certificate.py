"""Provide and renew the server certificate that the APIs present to third-party clients.

The certificate is either issued by the registry key or loaded from the user's files. It is checked
for renewal when a client connects, at most once per second. A new certificate applies to new
connections, and open connections keep the old one.
"""

import datetime
import logging
import ssl
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final, Protocol

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from waypost._base.net.tls import load_chain
from waypost._base.protocol.access.certificates import (
    generate_key,
    key_pem,
    registry_certificate,
    server_certificate,
)
from waypost._base.protocol.problems import CLOCK_POOR_S, NodeProblem, Severity
from waypost._base.user_files import read_user_file
from waypost._server.pki.node_keys import NodeKeys
from waypost.errors import Invalid

log = logging.getLogger("waypost.server")

# The lifetime of a certificate that the registry issues. The certificate is renewed after half of
# this time. A lifetime of 90 days is customary for automatically renewed certificates.
LIFETIME_S: Final = 90 * 86_400

# How far into the past the validity period of a new certificate starts. Backdating lets clients
# accept the certificate even if their clocks are behind.
_BACKDATE_S: Final = 86_400

# The minimum time between checks for a renewed certificate. A check may read files from disk, which
# would be too slow to do for every connection.
_REFRESH_INTERVAL_S: Final = 1.0

# The node warns this long before its certificate expires, so that the operator can obtain a new
# one.
WARN_S: Final = 14 * 86_400

_HTTP: Final = "http/1.1"


class ServedCertificate(msgspec.Struct, frozen=True, gc=False):
    """A server certificate and its private key, in PEM format."""

    key: bytes
    chain: bytes  # The certificate, followed by any intermediate certificates.

    # The names that the certificate was issued for. Empty for a user-supplied certificate.
    names: frozenset[str]

    begins_s: float
    ends_s: float

    def __repr__(self) -> str:
        return f"ServedCertificate(ends_s={self.ends_s})"


class Supplier(Protocol):
    def newest(self, current: ServedCertificate | None, now_s: float) -> ServedCertificate:
        """Return the certificate to use for new connections.

        ``current`` is the certificate in use, if any. It is returned unchanged if no replacement is
        needed.

        Raises:
            Invalid: No usable certificate is available.
        """
        ...


class SignedByRegistry:
    """Issues server certificates that are signed with the registry key.

    The private keys of these certificates are never written to disk.
    """

    def __init__(self, keys: NodeKeys, names: Callable[[], Collection[str]]) -> None:
        """Create the issuer. ``names`` returns the node's host names and addresses."""
        self._keys = keys
        self._names = names

    def newest(self, current: ServedCertificate | None, now_s: float) -> ServedCertificate:
        names = frozenset(self._names())
        if current and current.names == names and 0 <= now_s - current.begins_s < LIFETIME_S / 2:
            return current

        key = generate_key()
        present = self._keys.present
        previous = self._keys.previous
        assert present is not None, "TLS requires a cluster secret."
        begins = datetime.datetime.fromtimestamp(now_s, datetime.UTC)
        certificate = server_certificate(
            names,
            key,
            present.registry_key,
            begins - datetime.timedelta(seconds=_BACKDATE_S),
            begins + datetime.timedelta(seconds=LIFETIME_S),
        )

        chain = [certificate]
        # Some clients may still trust only the previous CA, so include the new CA certificate
        # signed by the previous CA.
        if previous is not None:
            chain.append(registry_certificate(present.registry_key, previous.registry_key))
        pem = b"".join(link.public_bytes(Encoding.PEM) for link in chain)
        return ServedCertificate(
            key_pem(key), pem, names, begins_s=now_s, ends_s=now_s + LIFETIME_S
        )


class UsersFiles:
    """Loads a user-supplied certificate and key from files that are renewed externally."""

    def __init__(self, certificate: str, key: str) -> None:
        self._certificate = Path(certificate)
        self._key = Path(key)

    def newest(self, current: ServedCertificate | None, now_s: float) -> ServedCertificate:  # noqa: ARG002
        try:
            key = read_user_file(self._key).encode()
            chain = read_user_file(self._certificate).encode()
        except OSError as error:
            raise Invalid(
                f"The TLS file {error.filename} cannot be read: {error.strerror}. Check "
                "--tls-cert and --tls-key.",
                field="tls-cert",
            ) from None

        if current and (key, chain) == (current.key, current.chain):
            return current

        try:
            first = x509.load_pem_x509_certificate(chain)
        except ValueError:
            raise Invalid(
                f"The --tls-cert file {self._certificate} contains no certificate. Use a PEM file "
                "that starts with '-----BEGIN CERTIFICATE-----'.",
                field="tls-cert",
            ) from None
        begins = first.not_valid_before_utc
        ends = first.not_valid_after_utc
        return ServedCertificate(
            key, chain, names=frozenset(), begins_s=begins.timestamp(), ends_s=ends.timestamp()
        )


class ServerCertificate:
    """The current server certificate and its TLS contexts."""

    def __init__(self, supplier: Supplier, now: Callable[[], float] = time.time) -> None:
        """Load the first certificate, or raise ``Invalid`` if the supplier has no usable one."""
        self._supplier = supplier
        self._now = now
        self._refreshed_s = now()
        self._last_error = ""

        # The cached contexts, by ALPN name and by whether `prepare` was applied to them.
        self._contexts: dict[tuple[str, bool], ssl.SSLContext] = {}

        self._use(supplier.newest(None, self._refreshed_s))

    def current(self) -> ServedCertificate:
        """Return the certificate for new connections, after checking for a newer one if due."""
        self._refresh()
        return self._current

    def context(
        self, protocol: str = _HTTP, prepare: Callable[[ssl.SSLContext], None] | None = None
    ) -> ssl.SSLContext:
        """Return the TLS context for a new connection.

        ``protocol`` is the ALPN name (RFC 7301). ``prepare`` can adjust a newly built context.
        The adjusted context is cached, so there must be only one such function for each protocol.
        """
        current = self.current()
        key = protocol, prepare is not None
        if key not in self._contexts:
            self._contexts[key] = _context(current, protocol)
            if prepare is not None:
                prepare(self._contexts[key])
        return self._contexts[key]

    def renew(self) -> None:
        """Replace the certificate and all contexts after the cluster secret has changed."""
        self._contexts = {}
        self._take_newest(None)

    def left_s(self) -> float:
        return self.current().ends_s - self._now()

    def problems(self) -> list[NodeProblem]:
        """Return a problem if the certificate is not valid, expires soon or was not reloaded."""
        left_s = self.left_s()
        if self._current.begins_s - self._now() >= CLOCK_POOR_S:
            message = (
                "The certificate of the TLS ports is not valid yet. Check this node's clock and "
                "the --tls-cert file."
            )
            return [NodeProblem("CredentialEnding", "error", message, "certificate")]

        message = self._last_error
        if left_s <= WARN_S:
            when = f"expires in {left_s / 86_400:.0f} days" if left_s > 0 else "has expired"
            fix = self._last_error or "Replace the --tls-cert and --tls-key files."
            message = f"The certificate of the TLS ports {when}. {fix}"
        if not message:
            return []

        severity: Severity = "warning" if left_s > 0 else "error"
        return [NodeProblem("CredentialEnding", severity, message, "certificate")]

    def _refresh(self) -> None:
        now_s = self._now()
        # The difference is negative if the clock was set back.
        if 0 <= now_s - self._refreshed_s < _REFRESH_INTERVAL_S:
            return
        self._refreshed_s = now_s
        self._take_newest(self._current)

    def _use(self, certificate: ServedCertificate) -> None:
        """Use a certificate for new connections, or raise ``Invalid`` if it cannot be loaded."""
        self._contexts = {(_HTTP, False): _context(certificate, _HTTP)}
        self._current = certificate

    def _take_newest(self, current: ServedCertificate | None) -> None:
        """Switch to the supplier's newest certificate. Passing None forces a new one."""
        try:
            newest = self._supplier.newest(current, self._now())
            if newest is not current:
                self._use(newest)
                log.info("New TLS connections now use a new certificate.")
            self._last_error = ""
        except Invalid as error:  # The files may be in the middle of an update.
            if error.message != self._last_error:
                log.warning("Keeping the current certificate of the TLS ports. %s", error.message)
            self._last_error = error.message


def _context(certificate: ServedCertificate, protocol: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2  # Allow TLS 1.2 for older Java 8 clients.
    # Clients could use renegotiation to bypass the rate limit on TLS handshakes.
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols([protocol])
    try:
        load_chain(context, certificate.key, certificate.chain)
    except ssl.SSLError as error:
        raise Invalid(
            "The --tls-key file does not match the certificate or is password-protected "
            f"({error.reason}). Use the certificate's unencrypted private key.",
            field="tls-key",
        ) from None
    return context
