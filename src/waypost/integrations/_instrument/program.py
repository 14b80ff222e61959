"""Instruments each Python process of a program that ``waypost run`` has started.

The command passes the arguments of ``instrument`` in an environment variable. If the program has
replaced the command, its main process also receives the messages of the hooks.
"""

import os
import sys
from time import monotonic
from types import ModuleType

from waypost._connection_files import ADDRESS_VARIABLE, retain_connection_file
from waypost.integrations import _hook_messages
from waypost.integrations._hook_messages import DATAGRAM_BYTES, Receiver
from waypost.integrations._instrument import install_patches
from waypost.integrations._instrument.patches import install_on_import

ARGUMENTS_VARIABLE = "_WAYPOST_RUN"
"""The name and the options as a JSON list, or "" if no server is to be hooked."""
MAIN_VARIABLE = "_WAYPOST_MAIN"
"""The "PID SERVICE" of a program that has replaced the command, or ""."""
WAIT_FOR_PORT_S = 10.0
"""How long a program may take to serve without a warning. Most servers need far less time."""
NO_HOOK = (
    "The program is not registered yet, because no hook has found its server. If it is still "
    "starting, wait. If it already accepts connections, check --port, or add '--stop-signal TERM' "
    "to select the wrapper, which registers a program without a hook."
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
    retain_connection_file(os.environ)
    if os.environ.get(ADDRESS_VARIABLE, "").startswith("@/proc/"):
        for library in "os", "subprocess", "multiprocessing.util":
            install_on_import(library, "waypost.integrations._instrument.subprocesses")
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
        _receive_messages(service)
    elif (
        pid
        and os.environ.get(_MAIN_ARGV_VARIABLE) != ascii(sys.argv[1:])
        and "from multiprocessing." not in str(sys.orig_argv)
    ):
        _hook_messages.defer_until_s = monotonic() + WAIT_FOR_PORT_S


def _receive_messages(service: str) -> None:
    """Reply to the hooks, and warn if none serves. The thread uses nothing that gevent patches."""
    import _socket
    import _thread
    from contextlib import closing, suppress

    udp = _socket.socket(type=_socket.SOCK_DGRAM)
    udp.settimeout(WAIT_FOR_PORT_S)
    receiver = Receiver(udp, service)
    os.environ.update(receiver.environment)

    def wait() -> None:
        with suppress(OSError), closing(udp):
            while True:
                try:
                    message, sender = udp.recvfrom(DATAGRAM_BYTES)
                except TimeoutError:
                    os.write(2, f"waypost: {NO_HOOK}\n".encode())
                    udp.settimeout(None)
                    continue
                kind, _ = receiver.receive(message)
                if kind == "query":
                    receiver.reply(sender)
                elif kind == "serving":
                    udp.settimeout(None)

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
