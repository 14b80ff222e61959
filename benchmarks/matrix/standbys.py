"""Imitate a deploy of N singleton workers on three machines: ``standbys.py N``.

Each replica records its run and asks for its lock as ``waypost run`` does, but all share a process.
"""

import asyncio
import os
import sys
from unittest.mock import patch

import waypost
from waypost._apps.run.runs import Recorder
from waypost._base.protocol.native.applications import ApplicationRecord, Placement, RecordedProgram
from waypost._base.protocol.native.locks import LOCK_TTL_S
from waypost._base.protocol.native.programs import holder_name, singleton_key
from waypost._client.admin import write_application
from waypost._client.blocking import current_core
from waypost._client.keys.lock_attempt import LockAttempt

_MACHINES = "m1", "m2", "m3"
_VERSION = "r1-0a1b2c"
_PLACEMENT = Placement(version=_VERSION, folder="/srv/shop/r1", replicas=1, build="1", deploy=1)


async def _replica(server: str, name: str, machine: str) -> None:
    with patch("socket.gethostname", return_value=machine):
        recorder = Recorder(
            name, "worker", {"server": server, "namespace": None, "version": _VERSION}
        )
    recorder.open()

    async with waypost.connect(server, cache_dir=None) as registry:
        locks = current_core(registry).locks
        holder = holder_name(name, recorder.run_id)
        await LockAttempt(locks, singleton_key(name), LOCK_TTL_S, None, holder).acquire()
        await asyncio.Event().wait()


async def _deploy(server: str, count: int) -> None:
    machines = dict.fromkeys(_MACHINES, _PLACEMENT)
    programs = {
        f"w{number}": RecordedProgram(service=f"w{number}", kind="worker", machines=machines)
        for number in range(count)
    }
    record = ApplicationRecord(source="shop", deploy=1, programs=programs)
    await write_application(server, record, 0, ())
    await asyncio.gather(*(_replica(server, name, host) for name in programs for host in machines))


if __name__ == "__main__":
    asyncio.run(_deploy(os.environ["WAYPOST"], int(sys.argv[1])))
