"""Calls the methods of a ``Machine`` in another process, which ``on_machine.requests`` serves."""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, cast, get_type_hints

import msgspec

from waypost._deploy import connection
from waypost._deploy.connection import Connection, Dialect, Lost
from waypost._deploy.on_machine import requests
from waypost._deploy.on_machine.machine import Machine
from waypost.errors import Invalid, Rejected

_HEARTBEAT_S: Final = 0.5
"""The time between two heartbeats, by which another deploy sees that this one holds its lock."""
_WITHOUT_MACHINE: Final = (
    "To deploy without the machine, remove it from --ssh and from each program's 'machines'. Add "
    "--leave-data NAME for each program that had data or a volume there."
)


@contextmanager
def connect(target: str) -> Generator[Machine]:
    """Yield the machine behind a target of ``ssh``, or this machine for an empty target."""
    dialect = Dialect(
        requests.greeting(),
        requests.HEARTBEAT,
        _HEARTBEAT_S,
        close_s=None,  # The machine may have to drain a new version.
        advice=_WITHOUT_MACHINE,
    )
    with connection.connect(target, "deploy", dialect) as machine:
        yield cast("Machine", _Remote(machine))


class _Remote:
    """Stands in for a ``Machine``, and sends each call of a method to the machine's process."""

    def __init__(self, machine: Connection) -> None:
        self._connection = machine

    def __getattr__(self, method: str) -> Callable[..., Any]:
        return partial(self._call, method)

    def _call(self, method: str, *arguments: object) -> Any:
        prefix = self._connection.prefix
        self._connection.send(msgspec.json.encode((method, arguments)))
        try:
            response = msgspec.json.decode(self._connection.receive(), type=requests.Response)
        except (Lost, Rejected, msgspec.DecodeError):
            # After a garbled response, no later one can be matched with its request.
            raise Lost(f"{prefix}The connection has ended. Run the command again.") from None

        if response.error:
            error_type = Invalid if response.is_invalid else Rejected
            raise error_type(prefix + response.error)

        result_type = get_type_hints(getattr(Machine, method))["return"]
        return msgspec.convert(response.result, result_type)
