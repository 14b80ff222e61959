"""The certificate that the doors show to other people's clients: where it is from, when it changes.

It is signed by the registry's key, or the user's own in two files.  It is looked at when somebody
connects, at most once a second.  So a new one is used for all later connections, and those that are
open keep the old one.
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

from waypost._protocol.certificates import (
    generate_key,
    key_pem,
    registry_certificate,
    server_certificate,
)
from waypost._server.pki.node_keys import NodeKeys
from waypost._server.pki.private_files import load_chain
from waypost.errors import Invalid

log = logging.getLogger("waypost.server")

LIFETIME_S: Final = 90 * 86_400
"""How long one that the registry signs is valid.  It is renewed after half of that."""
_EARLIER_S: Final = 86_400
"""Clients whose clocks are late by less than this take a new certificate, too."""
_LOOK_EVERY_S: Final = 1.0
WARN_S: Final = 14 * 86_400
_HTTP: Final = "http/1.1"


class Shown(msgspec.Struct, frozen=True, gc=False):
    """A certificate and its key, as PEM."""

    key: bytes
    chain: bytes
    """The certificate, and those between it and the one that clients know."""
    names: frozenset[str]
    """What it was made for; empty for the user's own."""
    begins_s: float
    ends_s: float

    def __repr__(self) -> str:
        return f"Shown(ends_s={self.ends_s})"


class Source(Protocol):
    """Where certificates are from."""

    def newest(self, shown: Shown | None, now_s: float) -> Shown:
        """The certificate to show from now on: ``shown`` itself if it is still good.

        Raises ``Invalid`` if there is none.
        """
        ...


class SignedByRegistry:
    """Certificates that the registry's key signs, for keys that never leave the memory."""

    def __init__(self, keys: NodeKeys, names: Callable[[], Collection[str]]) -> None:
        """``names`` tells how clients may address this node now."""
        self._keys = keys
        self._names = names

    def newest(self, shown: Shown | None, now_s: float) -> Shown:
        names = frozenset(self._names())
        if shown and shown.names == names and 0 <= now_s - shown.begins_s < LIFETIME_S / 2:
            return shown
        key, present, previous = generate_key(), self._keys.present, self._keys.previous
        assert present is not None, "no door speaks TLS before there is a secret"
        begins = datetime.datetime.fromtimestamp(now_s, datetime.UTC)
        certificate = server_certificate(
            names,
            key,
            present.registry_key,
            begins - datetime.timedelta(seconds=_EARLIER_S),
            begins + datetime.timedelta(seconds=LIFETIME_S),
        )
        chain = [certificate]
        if previous is not None:  # clients may still trust the certificate of that one alone
            chain.append(registry_certificate(present.registry_key, previous.registry_key))
        pem = b"".join(each.public_bytes(Encoding.PEM) for each in chain)
        return Shown(key_pem(key), pem, names, now_s, now_s + LIFETIME_S)


class UsersFiles:
    """The user's own certificate and its key, which something else renews."""

    def __init__(self, certificate: str, key: str) -> None:
        self._certificate = Path(certificate)
        self._key = Path(key)

    def newest(self, shown: Shown | None, now_s: float) -> Shown:  # noqa: ARG002
        try:
            key, chain = self._key.read_bytes(), self._certificate.read_bytes()
        except OSError as error:
            raise Invalid(
                f"tls-cert: {error.filename} cannot be read: {error.strerror}", field="tls-cert"
            ) from None
        if shown and (key, chain) == (shown.key, shown.chain):
            return shown
        try:
            first = x509.load_pem_x509_certificate(chain)
        except ValueError:
            raise Invalid(
                f"tls-cert: there is no certificate in {self._certificate}: it should begin with "
                "'-----BEGIN CERTIFICATE-----'",
                field="tls-cert",
            ) from None
        begins, ends = first.not_valid_before_utc, first.not_valid_after_utc
        return Shown(key, chain, frozenset(), begins.timestamp(), ends.timestamp())


class ServerCertificate:
    """The certificate that new connections are shown."""

    def __init__(self, source: Source, now: Callable[[], float] = time.time) -> None:
        """Raises ``Invalid`` if the source has none that can be used."""
        self._source = source
        self._now = now
        self._looked_s = now()
        self._last_error = ""
        self._contexts: dict[tuple[str, bool], ssl.SSLContext] = {}
        self._show(source.newest(None, self._looked_s))

    def shown(self) -> Shown:
        self._look()
        return self._shown

    def context(
        self, protocol: str = _HTTP, prepare: Callable[[ssl.SSLContext], None] | None = None
    ) -> ssl.SSLContext:
        """For a connection that begins now; ``protocol`` is its name in ALPN (RFC 7301)."""
        shown = self.shown()
        key = protocol, prepare is not None
        if key not in self._contexts:
            self._contexts[key] = _context(shown, protocol)
            if prepare is not None:
                prepare(self._contexts[key])
        return self._contexts[key]

    def renew(self) -> None:
        """Make everything anew, because the secret of the cluster has changed."""
        self._contexts = {}
        self._take_newest(None)

    def left_s(self) -> float:
        """How long it is still valid."""
        return self.shown().ends_s - self._now()

    def warnings(self) -> list[str]:
        """What an operator should know of it."""
        left_s = self.left_s()
        if left_s > WARN_S:
            return [self._last_error] if self._last_error else []
        when = f"ends in {left_s / 86_400:.0f} days" if left_s > 0 else "has ended"
        return [f"the certificate for HTTPS and xDS {when}: replace the files of --tls-cert"]

    def _look(self) -> None:
        now_s = self._now()
        if 0 <= now_s - self._looked_s < _LOOK_EVERY_S:
            return
        self._looked_s = now_s
        self._take_newest(self._shown)

    def _show(self, shown: Shown) -> None:
        self._contexts = {(_HTTP, False): _context(shown, _HTTP)}
        self._shown = shown

    def _take_newest(self, before: Shown | None) -> None:
        try:
            shown = self._source.newest(before, self._now())
            if shown is not before:
                self._show(shown)
                log.info("connections by TLS are shown a new certificate from now on")
            self._last_error = ""
        except Invalid as error:  # its files may be on their way: the old one goes on
            if error.message != self._last_error:
                log.warning("the certificate for HTTPS and xDS stays as it is: %s", error.message)
            self._last_error = error.message


def _context(shown: Shown, protocol: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2  # Java 8 has no later one
    context.options |= ssl.OP_NO_RENEGOTIATION  # a second handshake would skip the queue
    context.set_alpn_protocols([protocol])
    try:
        load_chain(context, shown.key, shown.chain)
    except ssl.SSLError as error:
        raise Invalid(
            f"tls-key: it does not fit the certificate, or needs a password ({error.reason}): "
            "name the key of that certificate, without a password",
            field="tls-key",
        ) from None
    return context
