"""Tests whether suspect instances still accept connections.

If an instance has died, its address refuses connections only until another program takes it over.
A consumer that makes few calls could miss that period, and then call the wrong program. The
consumer therefore connects to the suspects that it uses every few seconds.
"""

import asyncio
import errno
import socket
from collections.abc import Callable
from functools import partial
from random import sample
from typing import Final

from waypost._client.consumer.suspect_records import Target, may_be_gone
from waypost._net.host_names import HostNames, connect_to_any
from waypost._os.safe_logging import never_raises
from waypost._os.tasks import start_task
from waypost.model import NO_PORT, Instance, Record

PROBE_S: Final = 2.0
"""The interval between connection tests. It is long enough to add little load to the instances."""
TIMEOUT_S: Final = 2.0
"""The timeout of a connection test. It allows TCP to retransmit one lost packet."""
PROBED_MAX: Final = 16
"""How many instances are tested at a time. The limit bounds the load on a large service."""
_LOCAL_ERRORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, socket.EAI_AGAIN)
"""The errors that say nothing about the instance."""


class SuspectProbes:
    """Runs up to ``PROBED_MAX`` probes at a time, on randomly chosen suspects.

    A probe is a task that tests one connection, and then sleeps for ``PROBE_S``.
    """

    def __init__(self, on_failure: Callable[[Record], None], on_tick: Callable[[], None]) -> None:
        """Create the probes without any suspects.

        Args:
            on_failure: Is called for an instance that has failed a test.
            on_tick: Is called at the end of each probe, and so regularly while there are suspects.
        """
        self._on_failure = on_failure
        self._on_tick = on_tick
        self._suspects: dict[Target, Record] = {}
        self._running: dict[Target, asyncio.Task[None]] = {}
        self._names = HostNames(forgets_deleted=True)

    def set_suspects(self, suspects: dict[Target, Record]) -> None:
        """Probe these instances from now on, and cancel the probes of all others."""
        self._suspects = suspects
        for target in self._running.keys() - suspects.keys():
            self._running.pop(target).cancel()
        self._start_probes()

    def _start_probes(self) -> None:
        waiting = [target for target in self._suspects if target not in self._running]
        room = PROBED_MAX - len(self._running)
        for target in sample(waiting, min(len(waiting), room)):
            probe = partial(self._probe, target, self._suspects[target])
            self._running[target] = start_task("suspect test", probe)

    async def _probe(self, target: Target, record: Record) -> None:
        # ``may_be_gone`` is False if the instance is suspect only because its health check times
        # out. Its server may be busy, and tests would fill its backlog until connections fail.
        is_testable = may_be_gone(record) and record.instance.port != NO_PORT
        if is_testable and await _fails(record.instance, self._names):
            self._on_failure(record)

        await asyncio.sleep(PROBE_S)  # A probe without a test sleeps too, to drive ``on_tick``.
        self._end_probe(target)

    # ``start_task`` restarts a task that raises. A probe that has left ``_running`` could no longer
    # be canceled, so it must not raise.
    @never_raises
    def _end_probe(self, target: Target) -> None:
        del self._running[target]
        self._start_probes()
        self._on_tick()


async def _fails(instance: Instance, names: HostNames) -> bool:
    """Return True if a connection to the instance fails. A slow name lookup is no failure."""
    loop = asyncio.get_running_loop()
    began_s = None
    try:
        addresses = await names.resolve(instance.host)
        began_s = loop.time()
        async with asyncio.timeout(TIMEOUT_S):
            transport = await connect_to_any(asyncio.Protocol(), addresses, instance.port)
            transport.close()
    except TimeoutError:
        # A timeout that fires much too late means that this process was frozen, which says nothing
        # about the instance.
        return began_s is not None and loop.time() < began_s + 1.5 * TIMEOUT_S
    except (OSError, UnicodeError) as error:
        return getattr(error, "errno", None) not in _LOCAL_ERRORS
    return False
