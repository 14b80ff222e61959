"""Store a node's keys in the ``keys`` subdirectory of its data directory, and build TLS contexts.

The node's private key never leaves that directory. A cluster secret passes through four stages:

    staged      The node has the secret, but the cluster has not committed to it yet.
    present     The nodes authenticate with the secret.
    previous    The secret was rotated, but clients with its fingerprint are still served.
    retired     Only the fingerprint remains, to detect an outdated ``--secret-file``.

Files are written atomically and are readable only by their owner. While the node runs, one thread
writes them in order, so that a slow disk does not block the event loop.
"""

import asyncio
import logging
import secrets
import ssl
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from waypost._net.tls import load_chain
from waypost._protocol.access.certificates import (
    generate_key,
    key_hash,
    key_pem,
    node_certificate,
    registry_of_node,
)
from waypost._server.pki.cluster_secret import ClusterSecret, read_cluster_secret
from waypost._server.pki.private_files import create_private, replace_private
from waypost.errors import CorruptData, Invalid

log = logging.getLogger("waypost.server")

KEYS: Final = "keys"
_PRESENT: Final = "cluster-secret"
_PREVIOUS: Final = "previous-secret"
_STAGED: Final = "staged-"
_RETIRED: Final = "retired-"
_NODE: Final = "node.pem"
_OPTIONAL: Final = "reopened"
"""The name of an empty file that exists while ``NodeKeys.is_optional`` is True."""
_ANY_FINGERPRINT: Final = "?" * 32
"""The glob pattern of a fingerprint. It does not match the longer name of a temporary file."""


class PeerCredentials(NamedTuple):
    """The credentials from a peer's TLS certificate. Both fields are empty if there was none."""

    key: bytes = b""
    """The hash of the peer's public key."""
    fingerprint: str = ""
    """The fingerprint of the peer's cluster secret."""


class NodeKeys:
    """The keys with which a node authenticates itself and verifies its peers."""

    def __init__(self, data_dir: str, name: str) -> None:
        """Load the keys from ``data_dir``. If ``data_dir`` is empty, keys exist only in memory."""
        self._folder = Path(data_dir) / KEYS if data_dir else None
        self._name = name
        self._disk: ThreadPoolExecutor | None = None
        """The writer thread. Most nodes never need it, so it starts with the first write."""
        self._own: ec.EllipticCurvePrivateKey | None = None
        self.present = self._read_one(_PRESENT)
        self.were_stored = self.present is not None
        """True if the node has restarted with the secret of an earlier run."""
        self.previous = self._read_one(_PREVIOUS)
        staged = self._read(_STAGED + _ANY_FINGERPRINT)
        self.staged = {secret.fingerprint: secret for secret in staged}
        self._retired = {path.name.removeprefix(_RETIRED) for path in self._paths(f"{_RETIRED}*")}
        self.given: ClusterSecret | None = None
        """The secret from ``--secret-file``, if the cluster is not using that secret yet."""
        self.is_optional = self._folder is not None and (self._folder / _OPTIONAL).exists()
        """True if the cluster accepts nodes that do not have the secret.

        The setting is stored on disk, so that its last known value is available at startup.
        """
        self.on_change: list[Callable[[], None]] = []
        self.accepts: ssl.SSLContext | None = None
        """The TLS context for incoming connections. Only nodes need to present a certificate."""
        self.dials: dict[str, Any] = {}
        """The TLS arguments to pass to ``create_connection`` when connecting to a peer."""
        self._by_server_name: dict[str | None, ssl.SSLContext] = {}
        """Two server contexts per secret. Peers ask for its peer name, clients its fingerprint."""
        self._for_unknown_names: ssl.SSLContext | None = None
        self._own_operator_key = secrets.token_bytes()
        """The key that signs operator tokens while there is no cluster secret."""
        self._rebuild_contexts()

    @property
    def operator_keys(self) -> list[bytes]:
        """The keys that are accepted for operator tokens. The first key signs new tokens."""
        if self.present is not None:
            return [self.present.operator_key]
        given = [] if self.given is None else [self.given.operator_key]
        return [self._own_operator_key, *given]

    @property
    def fingerprint(self) -> str:
        """The fingerprint of the current secret, or "" if there is none."""
        return "" if self.present is None else self.present.fingerprint

    @property
    def own_key(self) -> ec.EllipticCurvePrivateKey:
        """This node's private key, which is generated on first use."""
        if self._own is None:
            self._own = generate_key() if self._folder is None else _load_key(self._folder / _NODE)
        return self._own

    @property
    def key_hash(self) -> bytes:
        """The SHA-256 of this node's public key, or b"" if the cluster has no secret."""
        return b"" if self.present is None else key_hash(self.own_key.public_key())

    @property
    def trusted(self) -> list[ClusterSecret]:
        """The secrets that peers may authenticate with, starting with the current secret."""
        return [secret for secret in (self.present, *self.staged.values()) if secret is not None]

    def was_used(self, fingerprint: str) -> bool:
        """Return True if the fingerprint belongs to a secret that has been rotated out."""
        return fingerprint in self._retired

    @property
    def was_rotated(self) -> bool:
        return bool(self._retired)

    async def stage(self, secret: ClusterSecret) -> None:
        """Store a secret that the cluster may switch to later."""

        def store() -> None:
            _ = self.own_key  # The first use creates a file.
            self._write(_STAGED + secret.fingerprint, secret.text)

        before = self.fingerprint
        if secret.fingerprint not in (before, *self.staged):
            await asyncio.wrap_future(self._in_thread(store))
            # A switch to another secret discards all staged secrets, including this one.
            if self.fingerprint == before:
                self.staged[secret.fingerprint] = secret
                self._rebuild_contexts()

    def use(self, secret: ClusterSecret, previous: ClusterSecret | None = None) -> None:
        """Make ``secret`` the current cluster secret of a node that is starting.

        Repeating this call after a crash is safe.
        """
        self._store_switch(secret, previous or self.present)
        self._switch(secret, previous or self.present)

    def use_staged(self, fingerprint: str) -> None:
        """Switch to the staged secret with this fingerprint, if there is one.

        The switch is stored later. If that fails, the next start switches to the staged file again.
        """
        if fingerprint != self.fingerprint and fingerprint in self.staged:
            secret = self.staged[fingerprint]
            previous = self.present

            def store() -> None:
                try:
                    self._store_switch(secret, previous)
                except OSError as error:
                    log.warning("Cannot store the switch to the new cluster secret yet: %s", error)

            self._in_thread(store)
            self._switch(secret, previous)

    def retire_previous(self) -> None:
        """Stop accepting clients that still use the fingerprint of the previous cluster secret."""
        if self.previous is not None:
            # If this fails, the next start deletes the file again.
            self._in_thread(lambda: self._remove(_PREVIOUS))
            self.previous = None
            self._rebuild_contexts()

    async def set_optional(self, is_optional: bool) -> None:
        def store() -> None:
            if is_optional:
                self._write(_OPTIONAL, "")
            else:
                self._remove(_OPTIONAL)

        await asyncio.wrap_future(self._in_thread(store))
        self.is_optional = is_optional

    async def flush(self) -> None:
        """Wait until all earlier changes have been written, or have failed."""
        if self._disk is not None:
            # The thread works in order, so this empty job ends after all earlier ones.
            await asyncio.wrap_future(self._in_thread(lambda: None))

    async def close(self) -> None:
        """Write the pending changes and stop the writer thread."""
        disk = self._disk
        self._disk = None
        if disk is not None:
            await asyncio.to_thread(disk.shutdown)

    def _switch(self, secret: ClusterSecret, previous: ClusterSecret | None) -> None:
        if previous is not None:
            self._retired.add(previous.fingerprint)
        self.present = secret
        self.previous = previous
        self.staged = {}
        self._rebuild_contexts()

    def _store_switch(self, secret: ClusterSecret, previous: ClusterSecret | None) -> None:
        if previous is not None:
            self._write(_RETIRED + previous.fingerprint, "")
            self._write(_PREVIOUS, previous.text)
        self._write(_PRESENT, secret.text)
        for path in self._paths(f"{_STAGED}*"):
            self._remove(path.name)

    def _in_thread(self, work: Callable[[], None]) -> Future[None]:
        if self._disk is None:
            self._disk = ThreadPoolExecutor(1, "waypost-keys")
        return self._disk.submit(work)

    def _paths(self, pattern: str) -> list[Path]:
        return [] if self._folder is None else sorted(self._folder.glob(pattern))

    def _read(self, pattern: str) -> list[ClusterSecret]:
        return list(map(_load_secret, self._paths(pattern)))

    def _read_one(self, name: str) -> ClusterSecret | None:
        return next(iter(self._read(name)), None)

    def _write(self, name: str, text: str) -> None:
        if self._folder is not None:
            replace_private(self._folder / name, text.encode())

    def _remove(self, name: str) -> None:
        if self._folder is not None:
            (self._folder / name).unlink(missing_ok=True)

    # TLS

    def _rebuild_contexts(self) -> None:
        """Build the TLS contexts for the current secrets, and call the ``on_change`` listeners."""
        self._by_server_name = {}
        for secret in filter(None, (*self.trusted, self.previous)):
            self._by_server_name[secret.peer_name] = self._server_context(secret, self.trusted)
            # The context for client connections gets an empty list of trusted CAs. With a CA
            # loaded, OpenSSL would build and verify the server's certificate chain in every
            # handshake. It would also send the CA certificate, which the client would have to
            # parse.
            self._by_server_name[secret.fingerprint] = self._server_context(secret, [])

        # The first two contexts are those of the first secret, for peers and for clients. Each
        # handshake starts with the one for clients. Most connections come from clients, and
        # switching to another context in ``_choose_certificate`` is slow.
        contexts = iter(self._by_server_name.values())
        self._for_unknown_names = next(contexts, None)
        self.accepts = next(contexts, None)

        if self.present is not None:
            context = self._context(ssl.PROTOCOL_TLS_CLIENT, self.present, self.trusted)
            context.set_ecdh_curve("prime256v1")
            self.dials = {"ssl": context, "server_hostname": self.present.peer_name}

        for listener in self.on_change:
            listener()

    def _server_context(
        self, secret: ClusterSecret, trusted: list[ClusterSecret]
    ) -> ssl.SSLContext:
        context = self._context(ssl.PROTOCOL_TLS_SERVER, secret, trusted)
        context.verify_mode = ssl.CERT_OPTIONAL
        # Disable session resumption, because a resumed session skips certificate verification.
        context.num_tickets = 0
        context.sni_callback = self._choose_certificate
        return context

    def _choose_certificate(self, tls: Any, name: str | None, first: object) -> None:
        """Select the certificate that matches the server name (SNI) in the TLS handshake.

        While the cluster secret is being rotated, this node has one certificate per secret. The
        server name shows which of these secrets the client trusts.
        """
        context = self._by_server_name.get(name, self._for_unknown_names)
        if context is not first:
            tls.context = context

    def _context(
        self, protocol: int, secret: ClusterSecret, trusted: list[ClusterSecret]
    ) -> ssl.SSLContext:
        context = _ContextOfSecret(protocol)
        context.fingerprint = secret.fingerprint
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # Nodes are identified by key, not by address.

        for authority in trusted:
            context.load_verify_locations(cadata=authority.certificate.decode())
        certificate = node_certificate(self._name, self.own_key, secret.registry_key)
        load_chain(context, key_pem(self.own_key), certificate.public_bytes(Encoding.PEM))
        return context


class _ContextOfSecret(ssl.SSLContext):
    fingerprint: str


def fingerprint_of(transport: asyncio.BaseTransport) -> str:
    """Return the fingerprint with which a client has connected, or "" if it has used none."""
    tls = transport.get_extra_info("ssl_object")
    return "" if tls is None else getattr(tls.context, "fingerprint", "")


def secret_path(data_dir: str | Path) -> Path:
    """Return the path at which a node stores the current cluster secret."""
    return Path(data_dir) / KEYS / _PRESENT


def key_path(data_dir: str | Path) -> Path:
    """Return the path at which a node stores its private key."""
    return Path(data_dir) / KEYS / _NODE


def lost_key(path: Path, what: str) -> CorruptData:
    """Build the error for a private key that is missing or damaged."""
    return CorruptData(
        f"The node key {path} {what}. Restore it from a backup. Without a backup, delete the file "
        "on a single node, or empty the data directory of a cluster member and join it again."
    )


def lost_secret(path: Path, what: str) -> CorruptData:
    """Build the error for a stored cluster secret that is missing or damaged."""
    fix = "and pass the secret with --secret-file" if path.name == _PRESENT else "if no copy exists"
    return CorruptData(
        f"The secret file {path} {what}. Copy the file from another member or a backup, or delete "
        f"it {fix}."
    )


def _load_secret(path: Path) -> ClusterSecret:
    try:
        return read_cluster_secret(path)
    except (Invalid, UnicodeError):
        raise lost_secret(path, "is damaged") from None


def _load_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Load a node's private key, creating the file if it does not exist."""
    if not path.exists():
        create_private(path, key_pem(generate_key()))
    try:
        key = load_pem_private_key(path.read_bytes(), None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        raise lost_key(path, "is damaged") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise lost_key(path, "is damaged")
    return key


def peer_credentials(transport: asyncio.BaseTransport) -> PeerCredentials:
    """Return the credentials that the peer presented in the TLS handshake."""
    tls = transport.get_extra_info("ssl_object")
    shown = None if tls is None else tls.getpeercert(binary_form=True)
    if not shown:
        return PeerCredentials()

    certificate = x509.load_der_x509_certificate(shown)
    key = certificate.public_key()
    fingerprint = registry_of_node(certificate)
    if not fingerprint or not isinstance(key, ec.EllipticCurvePublicKey):
        return PeerCredentials()
    return PeerCredentials(key_hash(key), fingerprint)


def require_secret(credentials: PeerCredentials, fingerprint: str) -> None:
    """Raise ``Invalid`` unless both nodes have the same secret, or neither has one."""
    if credentials.fingerprint == fingerprint:
        return

    if fingerprint:
        message = (
            "This cluster requires nodes to authenticate with its secret. Start the node with the "
            "same --secret-file, or with an invite from 'waypost cluster invite'."
        )
    else:
        message = "This cluster does not use a secret yet. Run 'waypost secure' first."
    raise Invalid(message, field="secret")
