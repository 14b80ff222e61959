"""Lets ``waypost deploy`` call the methods of a ``Receiver`` in a machine's process.

A request has a method's name and its arguments, and an empty message is a heartbeat. When the input
ends, or stays silent because the network is cut, the machine's process removes the new versions
that the deploy has not accepted. Even a killed command therefore leaves only accepted versions
running.
"""

import inspect
import operator
import os
import queue
import socket
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, cast, get_type_hints

import msgspec

from waypost._apps.deploy import connection
from waypost._apps.deploy.connection import Connection, Dialect, Lost, greeting_for
from waypost._apps.deploy.shipping.receiver import Receiver
from waypost._apps.deploy.shipping.releases import Releases
from waypost._base.decoding import UNDECODABLE
from waypost.errors import Invalid, Rejected, WaypostError

HEARTBEAT: Final = b""

# The time between two heartbeats, by which another deploy sees that this one holds its lock.
_HEARTBEAT_S: Final = 0.5

# The classes whose public methods are requests, by the prefix of the requests' names.
_SERVED: Final = {"": Receiver, "releases.": Releases}

_WITHOUT_MACHINE: Final = (
    "To deploy without the machine, remove it from --ssh and from each program's 'machines'. Add "
    "--leave-data NAME for each program that had data or a volume there. To roll back without it, "
    "remove it from --ssh, and add --without MACHINE."
)


class Response(msgspec.Struct, frozen=True):
    """The result of a call, or the message of its error. ``error`` is "" after a success."""

    result: Any = None
    error: str = ""
    is_invalid: bool = False


def greeting() -> bytes:
    """Return the greeting of a deploy, which changes with any request or response."""
    return greeting_for([("response", Response), *_types_of_requests()])


def _types_of_requests() -> Iterator[tuple[str, Any]]:
    for prefix, served in _SERVED.items():
        for name, method in inspect.getmembers(served, inspect.isfunction):
            if not name.startswith("_"):
                for position, (argument, kind) in enumerate(get_type_hints(method).items()):
                    yield f"{prefix}{name} {position} {argument}", kind


# The command's end


@contextmanager
def connect(target: str) -> Generator[Receiver]:
    """Yield the machine behind a target of ``ssh``, or this machine for an empty target."""
    dialect = Dialect(
        greeting(),
        HEARTBEAT,
        _HEARTBEAT_S,
        close_s=None,  # The machine may have to drain a new version.
        advice=_WITHOUT_MACHINE,
    )
    with connection.connect(target, "deploy", dialect) as machine:
        yield cast("Receiver", _Remote(machine))


class _Remote:
    """Stands in for a served object, and sends each call of a method to the machine's process."""

    def __init__(self, machine: Connection, prefix: str = "") -> None:
        self._connection = machine
        self._prefix = prefix

    def __getattr__(self, name: str) -> Any:
        if f"{name}." in _SERVED:
            return _Remote(self._connection, f"{name}.")
        return partial(self._call, name)

    def _call(self, method: str, *arguments: object) -> Any:
        prefix = self._connection.prefix
        self._connection.send(msgspec.msgpack.encode((self._prefix + method, arguments)))
        try:
            response = msgspec.msgpack.decode(self._connection.receive(), type=Response)
        except (Lost, Rejected, *UNDECODABLE):
            # After a garbled response, no later one can be matched with its request.
            raise Lost(f"{prefix}The connection has ended. Run the command again.") from None

        if response.error:
            error_type = Invalid if response.is_invalid else Rejected
            raise error_type(prefix + response.error)

        result_type = get_type_hints(getattr(_SERVED[self._prefix], method))["return"]
        return msgspec.convert(response.result, result_type)


# The machine's end


def serve_standard_streams() -> None:
    """Serve a deploy's requests for this machine, on the standard input and output."""
    os.umask(0o022)
    if command := connection.accept(greeting()):
        serve(Receiver(socket.gethostname()), command)


def serve(machine: Receiver, command: Connection) -> None:
    """Respond to the requests of one deploy, and then withdraw what it has not accepted."""
    messages = queue.SimpleQueue[bytes | None]()

    def read() -> None:
        # ``note_heartbeat`` touches the deploy's lock file, which may have been closed already.
        with suppress(WaypostError, OSError, ValueError):
            while True:
                message = command.receive()
                machine.note_heartbeat()
                messages.put(message)
        messages.put(None)  # This marks the end of the input.

    connection.in_background(read)
    try:
        with suppress(queue.Empty):
            while (message := messages.get(timeout=connection.SILENCE_S)) is not None:
                if message != HEARTBEAT:
                    command.send(msgspec.msgpack.encode(_respond(machine, message)))
    finally:
        machine.close()


def _respond(machine: Receiver, request: bytes) -> Response:
    """Call the method that a request names, with its arguments decoded as the declared types."""
    method, arguments = msgspec.msgpack.decode(request, type=tuple[str, list[msgspec.Raw]])
    function = operator.attrgetter(method)(machine)
    types = [kind for name, kind in get_type_hints(function).items() if name != "return"]
    typed_arguments = [
        msgspec.msgpack.decode(argument, type=kind)
        for argument, kind in zip(arguments, types, strict=False)
    ]

    try:
        return Response(function(*typed_arguments))
    except WaypostError as error:
        return Response(error=_encodable(error.message), is_invalid=isinstance(error, Invalid))
    except OSError as error:
        return Response(error=_encodable(f"{error}. Repair that, and run the command again."))


def _encodable(message: str) -> str:
    """Escape the bytes of a file's name that are not UTF-8."""
    return message.encode(errors="backslashreplace").decode()
