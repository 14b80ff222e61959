"""The messages between ``waypost run`` and the Python processes of its program.

The command passes the arguments of ``instrument`` in an environment variable. A hook sends a
*claim* to a UDP port on the loopback address when it starts, and a final claim when it has found
its server. Unlike a pipe or a file, a datagram works through any launcher and needs no directory.

The wrapper receives the claims, and leaves the registration and the drain to the hook. Without a
wrapper, the program's main process receives them. Both warn if the final claim does not arrive.
Before that claim, a detected server asks which address is selected, and withdraws if it is another.
"""

import os
import sys
from time import monotonic
from types import ModuleType

from waypost.integrations import _launcher
from waypost.integrations._instrument import install_patches
from waypost.integrations._instrument.patches import install_on_import
from waypost.integrations._launcher import CLAIMS_VARIABLE, DATAGRAM_BYTES, parse_claim

ARGUMENTS_VARIABLE = "_WAYPOST_RUN"
"""The name and the options as a JSON list, or "" if no server is to be hooked."""
MAIN_VARIABLE = "_WAYPOST_MAIN"
"""The "PID SERVICE" of a program that has replaced the command, or ""."""
WAIT_FOR_PORT_S = 10.0
"""How long a program may take to serve without a warning. Most servers need far less time."""
NO_HOOK = (
    "The program is not registered yet, because no hook has found its server. Unless it is still "
    "starting, add '--stop-signal TERM', with which 'waypost run' registers it without a hook."
)
_MAIN_ARGV_VARIABLE = "_WAYPOST_MAIN_ARGV"
"""The arguments of the main process. A reloader or a re-executed server has the same ones."""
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
    pid, _, service = os.environ.get(MAIN_VARIABLE, "").partition(" ")
    if pid == str(os.getpid()):
        os.environ[_MAIN_ARGV_VARIABLE] = ascii(sys.argv[1:])
        _receive_claims(service)
    elif (
        pid
        and os.environ.get(_MAIN_ARGV_VARIABLE) != ascii(sys.argv[1:])
        and "from multiprocessing." not in str(sys.orig_argv)
    ):
        _launcher.helper_until_s = monotonic() + WAIT_FOR_PORT_S


def _receive_claims(service: str) -> None:
    """Reply to claims, and warn if none is final. The thread uses nothing that gevent patches."""
    import _socket
    import _thread
    from contextlib import closing, suppress

    receiver, secret = _socket.socket(type=_socket.SOCK_DGRAM), os.urandom(16).hex()
    receiver.bind(("127.0.0.1", 0))
    receiver.settimeout(WAIT_FOR_PORT_S)
    os.environ[CLAIMS_VARIABLE] = f"{receiver.getsockname()[1]} {secret}"

    def wait() -> None:
        selected = ""
        with suppress(OSError), closing(receiver):
            while True:
                try:
                    message, sender = receiver.recvfrom(DATAGRAM_BYTES)
                except TimeoutError:
                    os.write(2, f"waypost: {NO_HOOK}\n".encode())
                    receiver.settimeout(None)
                    continue
                step, address = parse_claim(message, secret, service)
                if step == "ask":
                    selected = selected or address
                    receiver.sendto(selected.encode(), sender)
                elif step == "final":
                    selected = address
                    receiver.settimeout(None)

    start = _thread.start_new_thread
    if monkey := sys.modules.get("gevent.monkey"):  # The program's sitecustomize has already run.
        start = monkey.get_original("_thread", "start_new_thread")
    start(wait, ())


def install(module: ModuleType) -> None:
    """Patch ``opentelemetry-instrument``, whose ``sitecustomize`` would hide ours."""
    execl = module.execl

    def execl_with_path(*arguments: str) -> None:
        os.environ["PYTHONPATH"] = python_path()
        execl(*arguments)

    vars(module)["execl"] = execl_with_path
