"""Connect a node to the etcd log of its current epoch, and disconnect it from earlier ones.

An *epoch* is a section of the log with fixed members and a fixed engine. ``epoch_connection``
follows one epoch that is stored in etcd. This module creates such a connection whenever an etcd
epoch starts, and runs the *preflight* check that verifies beforehand that the node can use etcd.

After the cluster has moved to the next epoch and that epoch has stored everything durably, its
first leader deletes the old epoch's data from etcd.
"""

import asyncio
import logging
from typing import Final

import msgspec

from waypost._consensus.core.contract import (
    Boot,
    Ns,
)
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.external import ExternalCore
from waypost._consensus.core.settings import Settings
from waypost._consensus.epochs.member import MemberStatus
from waypost._server.catalog.snapshot_format import dump
from waypost._server.engine.etcd.epoch_connection import EtcdEpoch, poll_until
from waypost._server.engine.etcd.log_setup import clear
from waypost._server.engine.etcd.participant import ANYWAY, Participant
from waypost._server.engine.etcd.preflight import preflight, require_private
from waypost._server.engine.etcd.registry_setup import require_usable_prefix
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.etcd_client.client import EtcdClient, load_grpc
from waypost._server.etcd_client.settings import EtcdSettings
from waypost.errors import Invalid, WaypostError

log = logging.getLogger("waypost.consensus.etcd")

ENDPOINTS: Final = "endpoints"
PREFIX: Final = "prefix"
ETCD: Final = "etcd"
"""The name of the epoch setting that stores the etcd cluster id."""


class EtcdLogs:
    """The etcd implementation of ``ExternalLogs``."""

    def __init__(self, me: Participant, access: EtcdSettings, core_settings: Settings) -> None:
        """Create the manager. ``access`` contains this node's etcd credentials.

        If ``access`` has no endpoints, the endpoints and key prefix are taken from the epoch's
        settings.
        """
        self.present: EtcdEpoch | None = None
        """The etcd connection for the current epoch, or None if the epoch does not use etcd."""
        self._me = me
        self._access = access
        self._core_settings = core_settings
        self._engine: MemberEngine | None = None
        self._finishing: set[asyncio.Task[None]] = set()
        """The tasks that disconnect from epochs that have ended."""
        self._is_stopping = False
        self._preflight_client: tuple[EtcdSettings, EtcdClient] | None = None
        """The settings and the open client of the last preflight check, until an epoch starts."""

    def make(self, epoch: Epoch, boot: Boot, now: Ns) -> ExternalCore:
        """Create the core for an epoch and start joining the epoch."""
        self._leave()
        core = ExternalCore(self._me.nid, epoch, boot, now=now, settings=self._core_settings)
        etcd = self._access_for(epoch.settings)
        client = self._client(etcd)
        client.cluster_id = int(epoch.settings.get(ETCD, "0"), 16)

        self.present = EtcdEpoch(self._me, epoch, core, client, etcd.prefix)
        if self._engine is not None:
            self.present.start(self._engine)
        return core

    def attach(self, engine: MemberEngine) -> None:
        """Start delivering entries to ``engine``. The engine must already be running."""
        self._engine = engine
        if self.present is not None:
            self.present.start(engine)

    def moved(self, status: MemberStatus) -> None:
        """Disconnect from the etcd log if ``status`` shows that a newer epoch has replaced it."""
        if self.present is not None and status.epoch.number > self.present.epoch.number:
            self._leave()

    async def require_private(self, settings: dict[str, str]) -> None:
        """Raise ``Invalid`` if etcd is not secured, unless an admin passed ``--anyway``."""
        if ANYWAY not in settings:
            await require_private(self._access_for(settings), "pass --anyway")

    async def preflight(self, settings: dict[str, str]) -> str:
        """Check that this node's credentials allow it to use etcd. Return the etcd cluster id.

        Raises:
            Invalid: At least one check failed, or the prefix belongs to another registry.
        """
        await asyncio.to_thread(load_grpc)  # Importing gRPC would block the event loop.
        if self._me.node.catalog.identities.is_enforced:
            await self.require_private(settings)

        etcd = self._access_for(settings)
        state_bytes = 0
        for chunk in dump(self._me.node.catalog):
            state_bytes += len(chunk)
            await asyncio.sleep(0)

        client = self._client(etcd)
        try:
            findings = await preflight(client, etcd.prefix, state_bytes=state_bytes)
            if findings:
                problem = f"Node {self._me.node.name} cannot use etcd."
                raise Invalid(" ".join((problem, *findings)), field="etcd")
            await require_usable_prefix(client, etcd.prefix, self._me.hello.cluster)
        except BaseException:
            client.close()
            raise

        # Keep the connection open, so that the new epoch can reuse it and start faster.
        self._preflight_client = (etcd, client)
        return f"{client.cluster_id:x}"

    async def stop(self) -> None:
        """Finish the writes in flight and disconnect from etcd."""
        # Do not cancel these tasks, which would leave the leases of earlier epochs running.
        self._is_stopping = True
        await asyncio.gather(*self._finishing, return_exceptions=True)

        present = self.present
        self.present = None
        if present is not None:
            await present.leave()
            present.client.close()
        if self._preflight_client is not None:
            _, client = self._preflight_client
            client.close()

    def _access_for(self, epoch_settings: dict[str, str]) -> EtcdSettings:
        """Return this node's etcd options, with the epoch's endpoints and prefix if it has none."""
        if self._access.endpoints:
            return self._access
        listed = epoch_settings.get(ENDPOINTS, "").split(",")
        endpoints = tuple(endpoint for endpoint in listed if endpoint)
        prefix = epoch_settings.get(PREFIX, "") or EtcdSettings(endpoints=()).prefix
        return msgspec.structs.replace(self._access, endpoints=endpoints, prefix=prefix)

    def _client(self, etcd: EtcdSettings) -> EtcdClient:
        """Return a client with the settings ``etcd``.

        The client from the preflight check is reused if it has the same settings.
        """
        if self._preflight_client is not None:
            checked_settings, client = self._preflight_client
            self._preflight_client = None
            if checked_settings == etcd:
                return client
            client.close()
        return EtcdClient(etcd)

    def _leave(self) -> None:
        """Start disconnecting from the current etcd epoch, if there is one."""
        ended = self.present
        self.present = None
        if ended is not None:
            ended.is_over = True
            task = asyncio.get_running_loop().create_task(self._finish(ended))
            self._finishing.add(task)
            task.add_done_callback(self._finishing.discard)

    async def _finish(self, ended: EtcdEpoch) -> None:
        """Disconnect from an epoch that has ended.

        If this node is the first leader of the next epoch, also delete the old epoch's data from
        etcd.
        """
        engine = self._engine
        number = ended.epoch.number
        assert engine is not None

        def is_next_released() -> bool:
            status = engine.member_status
            return status.epoch.number > number and status.released

        try:
            await ended.leave()
            # Wait until the next epoch no longer needs this data.
            await poll_until(lambda: is_next_released() or self._is_stopping)
            if not self._is_stopping and engine.member_status.epoch.first_leader == self._me.nid:
                await clear(ended.client, ended.keys)
                log.info("Deleted the data of epoch %d from etcd.", number)
        except WaypostError as error:
            log.warning("Could not delete the data of epoch %d from etcd: %s", number, error)
        finally:
            ended.client.close()
