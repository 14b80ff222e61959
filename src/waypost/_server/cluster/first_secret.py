"""Load or create the cluster secret when a node starts.

The secret comes from the data directory, a secret file or an invite. Otherwise, a new secret is
generated.
"""

import asyncio
import logging

from waypost._protocol.certificates import signing_request
from waypost._protocol.connection_string import ConnectionString
from waypost._protocol.identities import sha256_of
from waypost._server.cluster.bootstrap import RETRY_S, redeem_invite
from waypost._server.cluster.directory_identity import has_cluster
from waypost._server.cluster.startup import NodeConfig
from waypost._server.pki.cluster_secret import (
    ClusterSecret,
    generate_cluster_secret,
    read_cluster_secret,
)
from waypost._server.pki.node_keys import NodeKeys, secret_path
from waypost._server.transport.peer_frames import Invited
from waypost.errors import Invalid, Unavailable, with_cause

log = logging.getLogger("waypost.cluster")


async def open_keys(config: NodeConfig) -> NodeKeys:
    """Load or create a node's keys.

    Raises:
        Invalid: The node's options conflict with the contents of its data directory.
    """
    keys = NodeKeys(config.data_dir, config.name)
    is_new = not (config.data_dir and has_cluster(config.data_dir))
    given = read_cluster_secret(config.secret_file) if config.secret_file else None
    if keys.present is not None:
        if given is not None:
            _require_same(keys, given.fingerprint, config.data_dir, "--secret-file")
        if config.invite is not None:
            _require_same(keys, config.invite.fingerprint, config.data_dir, "--join")
    elif given is not None and is_new:
        keys.use(given)
    # The other nodes of this existing cluster may not have the secret yet. Store the secret now,
    # but don't use it until an operator runs 'waypost secure'.
    elif given is not None:
        keys.stage(given)
        keys.given = given
    elif config.invite is not None:
        await _spend(config.invite, config.name, keys)
    elif config.must_be_secured and is_new:
        keys.use(ClusterSecret(generate_cluster_secret()))
    return keys


def _require_same(keys: NodeKeys, fingerprint: str, data_dir: str, option: str) -> None:
    if keys.was_used(fingerprint):
        log.warning(
            "The secret in %s predates a rotation. The current secret is in %s.",
            option,
            secret_path(data_dir),
        )
    elif fingerprint not in (keys.fingerprint, *keys.staged):
        raise Invalid(
            f"{data_dir} belongs to a cluster whose secret does not match {option}. Omit that "
            "option, or empty the directory if this node missed a rotation.",
            field="secret",
        )


async def _spend(invite: ConnectionString, name: str, keys: NodeKeys) -> None:
    """Exchange an invite for the cluster secret, trying each node until one responds.

    Raises:
        Rejected: The invite is not valid.
    """
    request = signing_request(keys.own_key, sha256_of(invite.token))
    complaints: set[str] = set()
    while True:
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
                await asyncio.sleep(RETRY_S)
            else:
                previous = ClusterSecret(admitted.previous) if admitted.previous else None
                keys.use(ClusterSecret(admitted.secret), previous)
                return
