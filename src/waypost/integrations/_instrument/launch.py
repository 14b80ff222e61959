"""The messages between ``waypost run`` and the Python processes of its program.

The command passes the arguments of ``instrument`` in an environment variable. If it stays as the
wrapper, it also passes a UDP port on the loopback address. A hook sends a *claim* to that port
when it starts, and the wrapper then leaves the registration and the drain to the hook. Unlike a
pipe or a file, a datagram works through any launcher and needs no writable directory.
"""

import os
import sys
from types import ModuleType

from waypost.integrations._instrument import install_patches
from waypost.integrations._instrument.patches import install_on_import

ARGUMENTS_VARIABLE = "_WAYPOST_RUN"
"""The name and the options as a JSON list, or "" if no server is to be hooked."""
WRAPPER_VARIABLE = "_WAYPOST_WRAPPER"
"""The wrapper's "PORT SECRET", or "". The secret keeps other users from sending a claim."""
_OPENTELEMETRY = "opentelemetry.instrumentation.auto_instrumentation"


def python_path() -> str:
    """Return a value for PYTHONPATH with which Python finds our ``sitecustomize`` first."""
    paths = [os.path.join(os.path.dirname(__file__), "startup")]
    # OpenTelemetry removes itself from the variable, although it was meant for the program.
    if _OPENTELEMETRY in sys.modules:
        paths += sys.modules[_OPENTELEMETRY].__path__
    if inherited := os.environ.get("PYTHONPATH"):
        paths += inherited.split(os.pathsep)
    return os.pathsep.join(dict.fromkeys(paths))


def instrument_program() -> None:
    """Instrument this process with the arguments that the command has validated."""
    install_on_import(_OPENTELEMETRY, __name__)
    if not (arguments := os.environ.get(ARGUMENTS_VARIABLE)):
        install_patches(None, {})
        return
    import json

    name, options = json.loads(arguments)
    if "checks" in options:
        from waypost._client.check import Check

        options["checks"] = [Check(**each) for each in options["checks"]]
    install_patches(name, options)


def install(module: ModuleType) -> None:
    """Patch ``opentelemetry-instrument``, whose ``sitecustomize`` would hide ours."""
    execl = module.execl

    def execl_with_path(*arguments: str) -> None:
        os.environ["PYTHONPATH"] = python_path()
        execl(*arguments)

    vars(module)["execl"] = execl_with_path


def claim(service: str) -> None:
    """Notify the wrapper, if there is one, that a hook registers the service."""
    if wrapper := os.environ.get(WRAPPER_VARIABLE):
        import socket
        from contextlib import suppress

        port, _, secret = wrapper.partition(" ")
        # A process in another network namespace cannot reach the wrapper.
        with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.sendto(f"{secret} {service}".encode(), ("127.0.0.1", int(port)))
