"""Load or create the cluster secret when a node starts.

The secret comes from the data directory, a secret file or an invite. Otherwise, a new secret is
generated.
"""

import asyncio
import logging
from itertools import count

from waypost._client.link.backoff import BACKOFF
from waypost._os.rng import random
from waypost._protocol.access.certificates import signing_request
from waypost._protocol.access.connection_string import ConnectionString
from waypost._protocol.access.identities import sha256_of
from waypost._server.cluster.bootstrap_requests import redeem_invite
from waypost._server.cluster.data_files import check_data_files
from waypost._server.cluster.directory_identity import DirectoryIdentity, member_identity
from waypost._server.cluster.node_config import NodeConfig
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
        Invalid: The node's options conflict with the contents of its data directory.
    """
    data_dir = config.data_dir
    if data_dir:
        check_data_files(data_dir)

    identity = member_identity(data_dir)
    # If a member has lost its key, fail instead of creating a new one. The other members accept
    # only the key that they know.
    had_secret = identity is not None and (identity.fingerprint or secret_path(data_dir).exists())
    needs_known_key = identity and identity.has_peers and had_secret
    if needs_known_key and not key_path(data_dir).exists():
        raise lost_key(key_path(data_dir), "is missing")

    keys = NodeKeys(data_dir, config.name)
    is_new = identity is None
    from_file = read_cluster_secret(config.secret_file) if config.secret_file else None
    if identity is not None and identity.fingerprint:
        _verify_secret(keys, identity, from_file, data_dir)

    if keys.present is not None:
        # The data directory has a secret, so the options must agree with it.
        if from_file is not None:
            _require_same(keys, from_file.fingerprint, config.data_dir, "--secret-file")
        if config.invite is not None:
            _require_same(keys, config.invite.fingerprint, config.data_dir, "--join")
    elif from_file is not None and is_new:
        keys.use(from_file)
    elif from_file is not None:
        # The other nodes of this existing cluster may not have the secret yet. Store the secret
        # now, but don't use it until an operator runs 'waypost secure'.
        await keys.stage(from_file)
        keys.given = from_file
    elif config.invite is not None:
        await _obtain_secret_by_invite(config.invite, config.name, keys)
    elif config.must_be_secured and is_new:
        keys.use(ClusterSecret(generate_cluster_secret()))

    return keys


def _verify_secret(
    keys: NodeKeys, identity: DirectoryIdentity, given: ClusterSecret | None, data_dir: str
) -> None:
    """Check that the stored secret is the one that the node last used, or repair it.

    ``keys.present`` is the stored secret, and ``identity.fingerprint`` identifies the last used
    one. ``given`` is from ``--secret-file``, and replaces a missing or wrong stored secret.
    """
    was_rotated = keys.was_used(identity.fingerprint)  # A newer secret has replaced the last one.
    if keys.present is not None and (was_rotated or keys.fingerprint == identity.fingerprint):
        return

    if given is None or not _may_be_current(given.fingerprint, keys, identity):
        what = "is missing" if keys.present is None else "is not the secret of this cluster"
        raise lost_secret(secret_path(data_dir), what)

    log.warning("Restoring %s from --secret-file.", secret_path(data_dir))
    keys.present = None
    keys.use(given, keys.previous)


def _may_be_current(fingerprint: str, keys: NodeKeys, identity: DirectoryIdentity) -> bool:
    """Return True if a fingerprint can be that of the cluster's current secret."""
    if keys.was_used(identity.fingerprint):
        # The fingerprint after the rotation is unknown, so accept any that was not rotated out.
        return not keys.was_used(fingerprint)
    return fingerprint == identity.fingerprint


def _require_same(keys: NodeKeys, fingerprint: str, data_dir: str, option: str) -> None:
    """Raise ``Invalid`` unless an option names the current, a staged or a former secret."""
    if keys.was_used(fingerprint):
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
