"""Instruments each Python process of a program that ``waypost run`` has started."""

import os
import sys

from waypost._base.connection_files import ADDRESS_VARIABLE, retain_connection_file
from waypost.integrations._instrument import install_patches
from waypost.integrations._patches import install_on_import

# The variable with the service name, or with a space if the program serves nothing. `waypost.pth`
# also reads it.
RUN_VARIABLE = "_WAYPOST_RUN"

_OPENTELEMETRY = "opentelemetry.instrumentation.auto_instrumentation"


def python_path(own: str) -> str:
    """Extend a program's own PYTHONPATH, so that Python finds our ``sitecustomize`` first."""
    paths = [os.path.join(os.path.dirname(__file__), "startup")]
    # If OpenTelemetry has instrumented this command, it has removed its directory from PYTHONPATH.
    # Add the directory again, because the user meant to instrument the program.
    if _OPENTELEMETRY in sys.modules:
        paths += sys.modules[_OPENTELEMETRY].__path__
    if own:
        paths += own.split(os.pathsep)
    return os.pathsep.join(dict.fromkeys(paths))  # Drop duplicates, and keep the order.


def instrument_program() -> None:
    """Instrument this process."""
    retain_connection_file(os.environ)

    # A value such as "@/proc/PID/fd/N" names an open file, which child processes must inherit.
    if os.environ.get(ADDRESS_VARIABLE, "").startswith("@/proc/"):
        for library in "os", "subprocess", "multiprocessing.util":
            install_on_import(library, "_instrument.subprocesses")

    name = os.environ.get(RUN_VARIABLE, "").strip()
    install_patches(name or None, {})
