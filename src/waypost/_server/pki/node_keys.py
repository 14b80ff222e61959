"""The keys of one node, in the folder ``keys`` of its data directory, and TLS with them.

The node's own key never leaves the folder.  A secret of the cluster goes through four stages:

    staged      the node has it, and the cluster has not decided to use it yet
    present     the nodes prove themselves with it
    previous    it was rotated; clients that know its fingerprint are still served
    retired     only its fingerprint is left, by which an outdated ``--secret-file`` is recognised

Files are written whole or not at all, and only their owner can read them.
"""

import asyncio
import secrets
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from waypost._protocol.certificates import (
    generate_key,
    key_hash,
    key_pem,
    node_certificate,
    registry_of_node,
)
from waypost._server.pki.cluster_secret import ClusterSecret, read_cluster_secret
from waypost._server.pki.private_files import create_private, load_chain, replace_private
from waypost.errors import Invalid

KEYS: Final = "keys"
_PRESENT: Final = "cluster-secret"
_PREVIOUS: Final = "previous-secret"
_STAGED: Final = "staged-"
_RETIRED: Final = "retired-"
_NODE: Final = "node.pem"
_OPTIONAL: Final = "reopened"


class PeerCredentials(NamedTuple):
    """What the other side of a connection has proved; both are empty if it has proved nothing."""

    key: bytes = b""
    """The hash of the key that it owns."""
    fingerprint: str = ""
    """Of the secret that it has."""


class NodeKeys:
    """What one node proves itself with, and checks other nodes by."""

    def __init__(self, data_dir: str, name: str) -> None:
        """Read what the directory holds.  Without a directory, everything stays in memory."""
        self._folder = Path(data_dir) / KEYS if data_dir else None
        self._name = name
        self._own: ec.EllipticCurvePrivateKey | None = None
        self.present = next(iter(self._read(_PRESENT)), None)
        self.previous = next(iter(self._read(_PREVIOUS)), None)
        self.staged = {each.fingerprint: each for each in self._read(f"{_STAGED}{'?' * 32}")}
        self.given: ClusterSecret | None = None
        """The staged secret that this node's own command line names, if there is one."""
        self.is_optional = self._folder is not None and (self._folder / _OPTIONAL).exists()
        """Whether the cluster was last known to take nodes without the secret."""
        self.on_change: list[Callable[[], None]] = []
        self.accepts: ssl.SSLContext | None = None
        """For connections that others open: nodes show a certificate, clients need none."""
        self.dials: dict[str, Any] = {}
        """The options of ``create_connection`` for a connection to another node."""
        self._by_server_name: dict[str | None, ssl.SSLContext] = {}
        self._own_operator_key = secrets.token_bytes()
        self._changed()

    @property
    def operator_keys(self) -> list[bytes]:
        """The keys that sign operator tokens. New tokens use the first."""
        if self.present is not None:
            return [self.present.operator_key]
        given = [] if self.given is None else [self.given.operator_key]
        return [self._own_operator_key, *given]

    @property
    def fingerprint(self) -> str:
        """Of the present secret; empty if there is none."""
        return "" if self.present is None else self.present.fingerprint

    @property
    def own_key(self) -> ec.EllipticCurvePrivateKey:
        """This node's key, which is drawn when it is first needed."""
        if self._own is None:
            pem = key_pem(generate_key())
            if self._folder is not None:
                create_private(self._folder / _NODE, pem)
                pem = (self._folder / _NODE).read_bytes()
            own = load_pem_private_key(pem, None)
            assert isinstance(own, ec.EllipticCurvePrivateKey)
            self._own = own
        return self._own

    @property
    def key_hash(self) -> bytes:
        """The SHA-256 of this node's public key; empty while it proves nothing with it."""
        return b"" if self.present is None else key_hash(self.own_key.public_key())

    @property
    def trusted(self) -> list[ClusterSecret]:
        """The secrets that other nodes may prove themselves with, the present one first."""
        return [each for each in (self.present, *self.staged.values()) if each is not None]

    def was_used(self, fingerprint: str) -> bool:
        """Whether the cluster had the secret with this fingerprint before its present one."""
        return self._folder is not None and (self._folder / (_RETIRED + fingerprint)).exists()

    def is_outdated(self, transport: asyncio.BaseTransport) -> bool:
        """Whether a client has asked for the registry by its previous fingerprint."""
        tls = transport.get_extra_info("ssl_object")
        if tls is None or self.previous is None:
            return False
        return getattr(tls.context, "fingerprint", "") == self.previous.fingerprint

    def stage(self, secret: ClusterSecret) -> None:
        """Keep a secret that the cluster may decide to use."""
        if secret.fingerprint not in (self.fingerprint, *self.staged):
            self._write(_STAGED + secret.fingerprint, secret.text)
            self.staged[secret.fingerprint] = secret
            self._changed()

    def use(self, secret: ClusterSecret, previous: ClusterSecret | None = None) -> None:
        """Prove this node with a secret from now on.  After a crash, this can be repeated."""
        self.previous = previous or self.present
        if self.previous is not None:
            self._write(_RETIRED + self.previous.fingerprint, "")
            self._write(_PREVIOUS, self.previous.text)
        self._write(_PRESENT, secret.text)
        for fingerprint in self.staged:
            self._remove(_STAGED + fingerprint)
        self.present, self.staged = secret, {}
        self._changed()

    def use_staged(self, fingerprint: str) -> None:
        """The cluster has decided on a secret: use it, if it is among the staged ones."""
        if fingerprint != self.fingerprint and fingerprint in self.staged:
            self.use(self.staged[fingerprint])

    def retire_previous(self) -> None:
        """Serve no more clients that know only the previous fingerprint."""
        if self.previous is not None:
            self._remove(_PREVIOUS)
            self.previous = None
            self._changed()

    def set_optional(self, is_optional: bool) -> None:
        if is_optional:
            self._write(_OPTIONAL, "")
        else:
            self._remove(_OPTIONAL)
        self.is_optional = is_optional

    def _read(self, pattern: str) -> list[ClusterSecret]:
        paths = [] if self._folder is None else sorted(self._folder.glob(pattern))
        return list(map(read_cluster_secret, paths))

    def _write(self, name: str, text: str) -> None:
        if self._folder is not None:
            replace_private(self._folder / name, text.encode())

    def _remove(self, name: str) -> None:
        if self._folder is not None:
            (self._folder / name).unlink(missing_ok=True)

    # TLS

    def _changed(self) -> None:
        self._by_server_name = {}
        for secret in filter(None, (*self.trusted, self.previous)):
            # Clients get a context that knows no authority.  With one, OpenSSL verifies its own
            # certificate in each handshake, and sends the authority's for the client to parse.
            for name, trusted in ((secret.peer_name, self.trusted), (secret.fingerprint, [])):
                context = self._context(ssl.PROTOCOL_TLS_SERVER, secret, trusted)
                context.verify_mode = ssl.CERT_OPTIONAL
                context.num_tickets = 0  # a resumed session would not show the certificate again
                context.sni_callback = self._choose_certificate
                self._by_server_name[name] = context
        self.accepts = next(iter(self._by_server_name.values()), None)
        if self.present is not None:
            context = self._context(ssl.PROTOCOL_TLS_CLIENT, self.present, self.trusted)
            context.set_ecdh_curve("prime256v1")
            self.dials = {"ssl": context, "server_hostname": self.present.peer_name}
        for listener in self.on_change:
            listener()

    def _choose_certificate(self, tls: Any, name: str | None, first: object) -> None:
        """Prove the secret that the other side asks for, since it may know no other."""
        context = self._by_server_name.get(name, first)
        if context is not first:
            tls.context = context

    def _context(
        self, protocol: int, secret: ClusterSecret, trusted: list[ClusterSecret]
    ) -> ssl.SSLContext:
        context = _ContextOfSecret(protocol)
        context.fingerprint = secret.fingerprint
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # a node is known by its key, not by its address
        for each in trusted:
            context.load_verify_locations(cadata=each.certificate.decode())
        certificate = node_certificate(self._name, self.own_key, secret.registry_key)
        load_chain(context, key_pem(self.own_key), certificate.public_bytes(Encoding.PEM))
        return context


class _ContextOfSecret(ssl.SSLContext):
    fingerprint: str


def secret_path(data_dir: str | Path) -> Path:
    """Where a node keeps the present secret of its cluster, if it has one."""
    return Path(data_dir) / KEYS / _PRESENT


def peer_credentials(transport: asyncio.BaseTransport) -> PeerCredentials:
    """What the node at the other end has proved in the handshake."""
    tls = transport.get_extra_info("ssl_object")
    shown = None if tls is None else tls.getpeercert(binary_form=True)
    if not shown:
        return PeerCredentials()
    certificate = x509.load_der_x509_certificate(shown)
    key, fingerprint = certificate.public_key(), registry_of_node(certificate)
    if not fingerprint or not isinstance(key, ec.EllipticCurvePublicKey):
        return PeerCredentials()
    return PeerCredentials(key_hash(key), fingerprint)


def require_secret(credentials: PeerCredentials, fingerprint: str) -> None:
    """Raise ``Invalid`` unless another node has the same secret as this one, or both have none."""
    if credentials.fingerprint == fingerprint:
        return
    raise Invalid(
        "secret: the nodes of this cluster prove who they are: start this one with the same "
        "--secret-file, or with an invite from 'waypost cluster invite'"
        if fingerprint
        else "secret: this cluster uses none yet: run 'waypost secure' first",
        field="secret",
    )
