"""Store a node's keys in the ``keys`` folder of its data directory, and build its TLS contexts.

The node's private key never leaves that directory. A cluster secret passes through four stages:

    staged      The node has the secret, but the cluster has not committed to it yet.
    present     The nodes authenticate with the secret.
    previous    The secret was rotated, but clients with its fingerprint are still served.
    retired     Only the fingerprint remains, to detect an outdated ``--secret-file``.

Files are written atomically, and only the node's user can read them. While the node runs, one
thread writes them in order, so that a slow disk does not block the event loop.
"""

import asyncio
import logging
import secrets
import ssl
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from waypost._base.net.tls import load_chain
from waypost._base.protocol.access.certificates import (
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
# The names of the files in ``KEYS``. A name that ends in "-" is followed by a fingerprint.
_PRESENT: Final = "cluster-secret"
_PREVIOUS: Final = "previous-secret"
_STAGED: Final = "staged-"
_RETIRED: Final = "retired-"
_NODE: Final = "node.pem"  # Holds the node's private key.
_REOPENED: Final = "reopened"  # An empty file that exists while `NodeKeys.is_optional` is True.

# The glob pattern of a fingerprint. It does not match the longer name of a temporary file.
_ANY_FINGERPRINT: Final = "?" * 32


class NodeContexts:
    """The TLS contexts for the native port and for peers. There are none without a secret.

    The node has one certificate for each cluster secret that it knows, and it knows several while
    the secret is being rotated. The server name (SNI) in a handshake selects the certificate.
    Another node sends the ``peer_name`` of its secret, and a client sends its ``fingerprint``.
    """

    def __init__(self, name: str, own_key: Callable[[], ec.EllipticCurvePrivateKey]) -> None:
        """Set up the contexts.

        ``own_key`` returns the node's private key. It is called only once a secret exists.
        """
        self._name = name
        self._own_key = own_key

        # The context for incoming connections. Only nodes need to present a certificate.
        self.server_context: ssl.SSLContext | None = None

        # The TLS arguments of `create_connection` when connecting to a peer.
        self.dial_arguments: dict[str, Any] = {}

        # Two server contexts per secret, one for peers and one for clients.
        self._by_server_name: dict[str | None, ssl.SSLContext] = {}

        self._for_unknown_names: ssl.SSLContext | None = None

    def rebuild(
        self,
        present: ClusterSecret | None,
        trusted: list[ClusterSecret],
        previous: ClusterSecret | None,
    ) -> None:
        """Replace the contexts after the node's secrets have changed.

        Args:
            present: The secret with which this node authenticates to its peers.
            trusted: The secrets that peers may authenticate with, starting with ``present``.
            previous: The secret before the last rotation, if clients may still use it.
        """
        served = trusted if previous is None else [*trusted, previous]
        self._by_server_name = {}
        for secret in served:
            self._by_server_name[secret.peer_name] = self._new_server_context(secret, trusted)
            # The context for clients trusts no CA. With a CA loaded, OpenSSL would build and verify
            # the server's certificate chain in every handshake. It would also send the CA
            # certificate, which the client would have to parse.
            self._by_server_name[secret.fingerprint] = self._new_server_context(secret, trusted=[])

        if served:
            first = served[0]
            self._for_unknown_names = self._by_server_name[first.peer_name]
            # Each handshake starts with the context for clients. Most connections come from
            # clients, and switching to another context in ``_choose_certificate`` is slow.
            self.server_context = self._by_server_name[first.fingerprint]
        else:
            self._for_unknown_names = None
            self.server_context = None

        if present is not None:
            context = self._new_context(ssl.PROTOCOL_TLS_CLIENT, present, trusted)
            context.set_ecdh_curve("prime256v1")
            self.dial_arguments = {"ssl": context, "server_hostname": present.peer_name}

    def _new_server_context(
        self, secret: ClusterSecret, trusted: list[ClusterSecret]
    ) -> ssl.SSLContext:
        context = self._new_context(ssl.PROTOCOL_TLS_SERVER, secret, trusted)
        context.verify_mode = ssl.CERT_OPTIONAL
        # Disable session resumption, because a resumed session skips certificate verification.
        context.num_tickets = 0
        context.sni_callback = self._choose_certificate
        return context

    def _choose_certificate(self, tls: Any, name: str | None, initial_context: object) -> None:
        """Switch a handshake to the context that matches its server name."""
        context = self._by_server_name.get(name, self._for_unknown_names)
        if context is not initial_context:
            tls.context = context

    def _new_context(
        self, protocol: int, secret: ClusterSecret, trusted: list[ClusterSecret]
    ) -> ssl.SSLContext:
        """Build a context whose certificate ``secret`` signs, and which trusts ``trusted``."""
        context = _ContextOfSecret(protocol)
        context.fingerprint = secret.fingerprint
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # Nodes are identified by key, not by address.

        for authority in trusted:
            context.load_verify_locations(cadata=authority.certificate.decode())

        key = self._own_key()
        certificate = node_certificate(self._name, key, secret.registry_key)
        load_chain(context, key_pem(key), certificate.public_bytes(Encoding.PEM))
        return context


class _ContextOfSecret(ssl.SSLContext):
    """A context that remembers the fingerprint of its secret, for ``fingerprint_of``."""

    fingerprint: str


def fingerprint_of(transport: asyncio.BaseTransport) -> str:
    """Return the fingerprint with which a client has connected, or "" if it has used none."""
    tls = transport.get_extra_info("ssl_object")
    return "" if tls is None else getattr(tls.context, "fingerprint", "")


class PeerCredentials(NamedTuple):
    """The credentials from a peer's TLS certificate. Both fields are empty if there was none."""

    key: bytes = b""  # The hash of the peer's public key.
    fingerprint: str = ""  # The fingerprint of the peer's cluster secret.


class NodeKeys:
    """The keys with which a node authenticates itself and verifies its peers."""

    def __init__(self, data_dir: str, name: str) -> None:
        """Load the keys from ``data_dir``. If ``data_dir`` is empty, keys exist only in memory."""
        self._folder = _KeyFolder(data_dir)
        self._own_key: ec.EllipticCurvePrivateKey | None = None

        self.present = self._folder.read_secret(_PRESENT)

        # True if the node has restarted with the secret of an earlier run.
        self.were_stored = self.present is not None

        self.previous = self._folder.read_secret(_PREVIOUS)
        staged = map(_load_secret, self._folder.paths(_STAGED + _ANY_FINGERPRINT))
        self.staged = {secret.fingerprint: secret for secret in staged}

        retired_paths = self._folder.paths(f"{_RETIRED}*")

        # The fingerprints of all secrets that have been rotated out.
        self._retired = {path.name.removeprefix(_RETIRED) for path in retired_paths}

        # The secret from `--secret-file`, if the cluster is not using that secret yet.
        self.given: ClusterSecret | None = None

        # True if the cluster accepts nodes that do not have the secret. It is stored on disk, so
        # that its last known value is available at startup.
        self.is_optional = self._folder.exists(_REOPENED)

        # The key that signs operator tokens while there is no cluster secret.
        self._own_operator_key = secrets.token_bytes()

        # Called after the TLS contexts have been rebuilt for other secrets.
        self.on_change: list[Callable[[], None]] = []

        self.tls = NodeContexts(name, lambda: self.own_key)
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
        if self._own_key is None:
            self._own_key = self._folder.load_or_generate_key()
        return self._own_key

    @property
    def key_hash(self) -> bytes:
        """The SHA-256 of this node's public key, or b"" if the cluster has no secret."""
        return b"" if self.present is None else self._own_key_hash

    @cached_property
    def _own_key_hash(self) -> bytes:
        return key_hash(self.own_key.public_key())

    @property
    def trusted(self) -> list[ClusterSecret]:
        """The secrets that peers may authenticate with, starting with the current secret."""
        return [secret for secret in (self.present, *self.staged.values()) if secret is not None]

    def is_retired(self, fingerprint: str) -> bool:
        return fingerprint in self._retired

    @property
    def was_rotated(self) -> bool:
        return bool(self._retired)

    async def stage(self, secret: ClusterSecret) -> None:
        """Store a secret that the cluster may switch to later."""

        def store() -> None:
            _ = self.own_key  # The first use creates a file.
            self._folder.write(_STAGED + secret.fingerprint, secret.text)

        fingerprint_before = self.fingerprint
        if secret.fingerprint == fingerprint_before or secret.fingerprint in self.staged:
            return

        await asyncio.wrap_future(self._folder.in_thread(store))
        # If the node has switched to another secret meanwhile, that has discarded all staged
        # secrets, including this one.
        if self.fingerprint == fingerprint_before:
            self.staged[secret.fingerprint] = secret
            self._rebuild_contexts()

    def use(self, secret: ClusterSecret, previous: ClusterSecret | None = None) -> None:
        """Make ``secret`` the current cluster secret of a node that is starting.

        Repeating this call after a crash is safe.
        """
        self._store_switch(secret, previous or self.present)
        self._switch(secret, previous or self.present)

    def repair(self, secret: ClusterSecret) -> None:
        """Replace a missing or wrong present secret. Unlike ``use``, do not retire a wrong one."""
        self.present = None
        self.use(secret, self.previous)

    async def stage_given(self, secret: ClusterSecret) -> None:
        """Stage the secret from ``--secret-file``, and remember it for ``waypost secure``."""
        await self.stage(secret)
        self.given = secret

    def use_staged(self, fingerprint: str) -> None:
        """Switch to the staged secret with this fingerprint, if there is one.

        The switch is stored later. If that fails, the next start switches to the staged file again.
        """
        if fingerprint == self.fingerprint or fingerprint not in self.staged:
            return
        secret = self.staged[fingerprint]
        previous = self.present

        def store() -> None:
            try:
                self._store_switch(secret, previous)
            except OSError as error:
                log.warning("Cannot store the switch to the new cluster secret yet: %s", error)

        self._folder.in_thread(store)
        self._switch(secret, previous)

    def retire_previous(self) -> None:
        """Stop accepting clients that still use the fingerprint of the previous cluster secret."""
        if self.previous is not None:
            # If this fails, the next start deletes the file again.
            self._folder.in_thread(lambda: self._folder.remove(_PREVIOUS))
            self.previous = None
            self._rebuild_contexts()

    async def set_optional(self, is_optional: bool) -> None:
        """Store whether the cluster accepts nodes that do not have the secret."""

        def store() -> None:
            if is_optional:
                self._folder.write(_REOPENED, "")
            else:
                self._folder.remove(_REOPENED)

        await asyncio.wrap_future(self._folder.in_thread(store))
        self.is_optional = is_optional

    async def flush(self) -> None:
        await self._folder.flush()

    async def close(self) -> None:
        """Write the pending changes and stop the writer thread."""
        await self._folder.close()

    def _switch(self, secret: ClusterSecret, previous: ClusterSecret | None) -> None:
        if previous is not None:
            self._retired.add(previous.fingerprint)
        self.present = secret
        self.previous = previous
        self.staged = {}
        self._rebuild_contexts()

    def _store_switch(self, secret: ClusterSecret, previous: ClusterSecret | None) -> None:
        if previous is not None:
            self._folder.write(_RETIRED + previous.fingerprint, "")
            self._folder.write(_PREVIOUS, previous.text)
        self._folder.write(_PRESENT, secret.text)
        for path in self._folder.paths(f"{_STAGED}*"):
            self._folder.remove(path.name)

    def _rebuild_contexts(self) -> None:
        self.tls.rebuild(self.present, self.trusted, self.previous)
        for listener in self.on_change:
            listener()


class _KeyFolder:
    """The ``keys`` directory, and the thread that writes to it.

    A node without a data directory has no such folder. Reads then find nothing, and writes are
    ignored.
    """

    def __init__(self, data_dir: str) -> None:
        self._path = Path(data_dir) / KEYS if data_dir else None

        # The writer thread. Most nodes never need it, so it starts with the first write.
        self._writer: ThreadPoolExecutor | None = None

    def exists(self, name: str) -> bool:
        return self._path is not None and (self._path / name).exists()

    def paths(self, pattern: str) -> list[Path]:
        return [] if self._path is None else sorted(self._path.glob(pattern))

    def read_secret(self, name: str) -> ClusterSecret | None:
        """Return the secret in a file, or None if the file does not exist."""
        paths = self.paths(name)
        return _load_secret(paths[0]) if paths else None

    def load_or_generate_key(self) -> ec.EllipticCurvePrivateKey:
        return generate_key() if self._path is None else _load_key(self._path / _NODE)

    def write(self, name: str, text: str) -> None:
        if self._path is not None:
            replace_private(self._path / name, text.encode())

    def remove(self, name: str) -> None:
        if self._path is not None:
            (self._path / name).unlink(missing_ok=True)

    def in_thread(self, work: Callable[[], None]) -> Future[None]:
        """Run a function on the writer thread, after all earlier ones."""
        if self._writer is None:
            self._writer = ThreadPoolExecutor(1, "waypost-keys")
        return self._writer.submit(work)

    async def flush(self) -> None:
        if self._writer is not None:
            # The thread works in order, so this empty job ends after all earlier ones.
            await asyncio.wrap_future(self.in_thread(lambda: None))

    async def close(self) -> None:
        writer = self._writer
        self._writer = None
        if writer is not None:
            await asyncio.to_thread(writer.shutdown)


def secret_path(data_dir: str | Path) -> Path:
    return Path(data_dir) / KEYS / _PRESENT


def key_path(data_dir: str | Path) -> Path:
    return Path(data_dir) / KEYS / _NODE


def lost_key(path: Path, what: str) -> CorruptData:
    return CorruptData(
        f"The node key {path} {what}. Restore it from a backup. Without a backup, delete the file "
        "on a single node, or empty the data directory of a cluster member and join it again."
    )


def lost_secret(path: Path, what: str) -> CorruptData:
    if path.name == _PRESENT:
        fix = (
            "Copy the file from another member or a backup, or delete it and pass the secret with "
            "--secret-file."
        )
    else:
        fix = "Copy the file from another member or a backup, or delete it if no copy exists."
    return CorruptData(f"The secret file {path} {what}. {fix}")


def _load_secret(path: Path) -> ClusterSecret:
    try:
        return read_cluster_secret(path)
    except Invalid, UnicodeError:
        raise lost_secret(path, "is damaged") from None


def _load_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Load a node's private key, creating the file if it does not exist."""
    if not path.exists():
        create_private(path, key_pem(generate_key()))
    try:
        key = load_pem_private_key(path.read_bytes(), None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        raise lost_key(path, "is damaged") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise lost_key(path, "is damaged")
    return key


def peer_credentials(transport: asyncio.BaseTransport) -> PeerCredentials:
    """Return the credentials that the peer presented in the TLS handshake."""
    tls = transport.get_extra_info("ssl_object")
    encoded = None if tls is None else tls.getpeercert(binary_form=True)
    if not encoded:
        return PeerCredentials()

    certificate = x509.load_der_x509_certificate(encoded)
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
