"""Load or create the cluster secret when a node starts.

The first of these cases that applies gives the node its secret:

1. The data directory has a secret. Any secret in the options must agree with it.
2. ``--secret-file`` has a secret. A new node uses it, and an existing member only stages it.
3. ``--join`` has an invite, which the node exchanges for the secret.
4. The node is new and must be secured, so it generates a secret.
5. Otherwise, the node runs without a secret.

``security`` explains the states of a secret.
"""

import asyncio
import logging
from itertools import count

from waypost._base.os.rng import random
from waypost._base.protocol.access.certificates import signing_request
from waypost._base.protocol.access.connection_string import ConnectionString
from waypost._base.protocol.access.identities import sha256_of
from waypost._client.link.retry import BACKOFF
from waypost._server.cluster.bootstrap import redeem_invite
from waypost._server.cluster.data_directory import (
    DirectoryIdentity,
    check_data_files,
    member_identity,
)
from waypost._server.cluster.node_config import NodeConfig, validate_config
from waypost._server.pki.cluster_secret import (
    ClusterSecret,
    generate_cluster_secret,
    read_cluster_secret,
)
from waypost._server.pki.node_keys import NodeKeys, key_path, lost_key, lost_secret, secret_path
from waypost._server.transport.peer_frames import Invited
from waypost.errors import Invalid, Unavailable, with_cause

log = logging.getLogger("waypost.cluster")


async def open_keys(config: NodeConfig) -> NodeKeys:
    """Load or create a node's keys.

    Raises:
        CorruptData: A file in the data directory is missing, damaged or inaccessible.
        Invalid: The node's options are malformed, or conflict with its data directory.
    """
    validate_config(config)  # A certificate needs a valid name, and a refused node stores no key.

    data_dir = config.data_dir
    if data_dir:
        check_data_files(data_dir)

    identity = member_identity(data_dir)
    if identity is not None:
        _require_known_key(identity, data_dir)

    keys = NodeKeys(data_dir, config.name)
    from_file = read_cluster_secret(config.secret_file) if config.secret_file else None
    if identity is not None and identity.fingerprint:
        _verify_or_repair_secret(keys, identity.fingerprint, from_file, data_dir)

    await _choose_secret(config, keys, from_file, is_new=identity is None)
    return keys


def _require_known_key(identity: DirectoryIdentity, data_dir: str) -> None:
    """Raise an error if a member has lost the private key by which its peers know it.

    Nodes authenticate with their keys once the cluster has a secret. From then on, the peers would
    reject a newly generated key.
    """
    has_had_secret = bool(identity.fingerprint) or secret_path(data_dir).exists()
    if identity.has_peers and has_had_secret and not key_path(data_dir).exists():
        raise lost_key(key_path(data_dir), "is missing")


async def _choose_secret(
    config: NodeConfig, keys: NodeKeys, from_file: ClusterSecret | None, *, is_new: bool
) -> None:
    """Apply the first matching case of the module docstring."""
    if keys.present is not None:
        if from_file is not None:
            _require_same(keys, from_file.fingerprint, config.data_dir, "--secret-file")
        if config.invite is not None:
            _require_same(keys, config.invite.fingerprint, config.data_dir, "--join")
    elif from_file is not None and is_new:
        keys.use(from_file)
    elif from_file is not None:
        # The other nodes of this existing cluster may not have the secret yet. Store the secret
        # now, but don't use it until an operator runs 'waypost secure'.
        await keys.stage_given(from_file)
    elif config.invite is not None:
        await _obtain_secret_by_invite(config.invite, config.name, keys)
    elif config.must_be_secured and is_new:
        keys.use(ClusterSecret(generate_cluster_secret()))


def _verify_or_repair_secret(
    keys: NodeKeys, last_fingerprint: str, from_file: ClusterSecret | None, data_dir: str
) -> None:
    """Check the stored secret against the fingerprint that the node had at its last start.

    The secret from ``--secret-file`` can replace a missing or wrong stored secret.
    """
    has_rotated_since = keys.is_retired(last_fingerprint)
    if keys.present is not None and (has_rotated_since or keys.fingerprint == last_fingerprint):
        return

    if from_file is None or not _may_be_current(from_file.fingerprint, last_fingerprint, keys):
        what = "is missing" if keys.present is None else "is not the secret of this cluster"
        raise lost_secret(secret_path(data_dir), what)

    log.warning("Restoring %s from --secret-file.", secret_path(data_dir))
    keys.repair(from_file)


def _may_be_current(fingerprint: str, last_fingerprint: str, keys: NodeKeys) -> bool:
    """Return True if a fingerprint can be that of the cluster's current secret."""
    if keys.is_retired(last_fingerprint):
        # The fingerprint after the rotation is unknown, so accept any that is not retired.
        return not keys.is_retired(fingerprint)
    return fingerprint == last_fingerprint


def _require_same(keys: NodeKeys, fingerprint: str, data_dir: str, option: str) -> None:
    """Raise ``Invalid`` unless an option names the present, a staged or a retired secret."""
    if keys.is_retired(fingerprint):
        log.warning(
            "The secret in %s predates a rotation. The current secret is in %s.",
            option,
            secret_path(data_dir),
        )
    elif fingerprint not in (keys.fingerprint, *keys.staged):
        raise Invalid(
            f"{data_dir} belongs to a cluster whose secret does not match {option}. Restore the "
            f"original secret, which this node has in {secret_path(data_dir)}, or omit {option}.",
            field="secret",
        )


async def _obtain_secret_by_invite(invite: ConnectionString, name: str, keys: NodeKeys) -> None:
    """Exchange an invite for the cluster secret, trying each node until one responds.

    Raises:
        Rejected: The invite is not valid.
    """
    request = signing_request(keys.own_key, sha256_of(invite.token))
    complaints: set[str] = set()

    for failures in count(1):
        for address in invite.addresses:
            try:
                admitted = await redeem_invite(
                    address, invite.fingerprint, Invited(invite.token, name, request)
                )
            except (OSError, Unavailable) as error:
                complaint = with_cause(
                    f"Waiting for the node at {address} to accept the invite",
                    str(error) or "no response",
                )
                if complaint not in complaints:
                    complaints.add(complaint)
                    log.warning(complaint)
                await asyncio.sleep(BACKOFF.wait_ms(failures, random()) / 1000)
            else:
                previous = ClusterSecret(admitted.previous) if admitted.previous else None
                keys.use(ClusterSecret(admitted.secret), previous)
                return
