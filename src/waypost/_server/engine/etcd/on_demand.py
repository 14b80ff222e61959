"""Delay importing the etcd engine until a node needs it.

Every member must be able to switch to that engine while it runs, but most members never do.
"""

from typing import TYPE_CHECKING

from waypost._consensus.core.contract import Boot, Core, Ns
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.settings import Settings
from waypost._consensus.epochs.member import MemberStatus
from waypost._server.engine.etcd.participant import Participant
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.etcd_client.settings import EtcdSettings
from waypost._server.runtime.imports import import_in_thread

if TYPE_CHECKING:
    from waypost._server.engine.etcd.epoch_connection import EtcdEpoch, EtcdLogs


class EtcdOnDemand:
    """A lazy proxy for ``EtcdLogs``, which manages a node's connections to logs in etcd.

    ``make``, ``require_private`` and ``preflight`` create the real object. The other methods do not
    need it, and pass the call on only if it exists.
    """

    def __init__(self, me: Participant, access: EtcdSettings, settings: Settings) -> None:
        self._arguments = me, access, settings
        self._logs: EtcdLogs | None = None
        self._engine: MemberEngine | None = None

    @property
    def present(self) -> EtcdEpoch | None:
        return None if self._logs is None else self._logs.present

    def make(self, epoch: Epoch, boot: Boot, now: Ns) -> Core:
        return self._loaded().make(epoch, boot, now)

    def attach(self, engine: MemberEngine) -> None:
        self._engine = engine
        if self._logs is not None:
            self._logs.attach(engine)

    def moved(self, status: MemberStatus) -> None:
        if self._logs is not None:
            self._logs.moved(status)

    async def require_private(self, settings: dict[str, str]) -> None:
        await self._loaded().require_private(settings)

    async def preflight(self, settings: dict[str, str]) -> str:
        await import_in_thread("waypost._server.engine.etcd.epoch_connection")
        return await self._loaded().preflight(settings)

    async def stop(self) -> None:
        if self._logs is not None:
            await self._logs.stop()

    def _loaded(self) -> EtcdLogs:
        if self._logs is None:
            from waypost._server.engine.etcd.epoch_connection import EtcdLogs

            self._logs = EtcdLogs(*self._arguments)
            if self._engine is not None:
                self._logs.attach(self._engine)
        return self._logs
