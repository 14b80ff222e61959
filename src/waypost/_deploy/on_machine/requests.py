"""Serves the calls of ``waypost deploy`` to the methods of this ``Machine``.

A request is the JSON of a method's name and its arguments, and an empty message is a heartbeat.
When the input ends, or stays silent because the network is cut, this process removes the new
versions that the deploy has not accepted. Even a killed command therefore leaves only accepted
versions running.
"""

import inspect
import os
import queue
import socket
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, get_type_hints

import msgspec

from waypost._deploy import connection
from waypost._deploy.connection import Connection
from waypost._deploy.greeting import greeting_for
from waypost._deploy.on_machine.machine import Machine
from waypost.errors import Invalid, WaypostError

HEARTBEAT: Final = b""


class Response(msgspec.Struct, frozen=True):
    """The result of a call, or the message of its error. ``error`` is "" after a success."""

    result: Any = None
    error: str = ""
    is_invalid: bool = False


def greeting() -> bytes:
    """Return the greeting of a deploy, which changes with any request or response."""
    return greeting_for([("response", Response), *_types_of_requests()])


def _types_of_requests() -> Iterator[tuple[str, Any]]:
    for name, method in inspect.getmembers(Machine, inspect.isfunction):
        if not name.startswith("_"):
            for position, (argument, kind) in enumerate(get_type_hints(method).items()):
                yield f"{name} {position} {argument}", kind


def serve_standard_streams() -> None:
    """Serve a deploy's requests for this machine, on the standard input and output."""
    os.umask(0o022)
    if command := connection.accept(greeting()):
        serve(Machine(socket.gethostname()), command)


def serve(machine: Machine, command: Connection) -> None:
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
                    command.send(msgspec.json.encode(_respond(machine, message)))
    finally:
        machine.close()


def _respond(machine: Machine, request: bytes) -> Response:
    """Call the method that a request names, with its arguments converted to the declared types."""
    method, arguments = msgspec.json.decode(request, type=tuple[str, list[Any]])
    function = getattr(machine, method)
    types = [kind for name, kind in get_type_hints(function).items() if name != "return"]

    try:
        typed_arguments = map(msgspec.convert, arguments, types)
        return Response(function(*typed_arguments))
    except WaypostError as error:
        return Response(error=error.message, is_invalid=isinstance(error, Invalid))
    except OSError as error:
        return Response(error=f"{error}. Repair that, and run the command again.")
