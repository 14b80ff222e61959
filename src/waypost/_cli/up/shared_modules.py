"""Imports the modules of ``waypost run``, so that the replicas that are forked later share them.

Most of the CPU time and the memory of a new ``waypost run`` go into its imports. With 12 replicas,
sharing them saves about two thirds of the start's CPU time, and 40% of the memory.

A shared module must not retain the value of an environment variable, or anything else that differs
between replicas, from the time of its import.
"""

import importlib
import sys
from contextlib import suppress
from typing import Final

# The modules that `waypost run` imports on demand.
SHARED_MODULES: Final = (
    "waypost._apps.file.environments",
    "waypost._client.calls.balancer",
    "waypost._apps.client_log",
    "waypost._apps.run.child",
    "waypost._cli.run.command",
    "waypost._cli.run.events",
    "waypost._apps.run.from_file",
    "waypost._apps.run.mtls",
    "waypost._apps.run.provider",
    "waypost._apps.run.runs",
    "waypost._client.consumer.certificate",
    "waypost._apps.proxy.server",
    "cryptography.hazmat.backends.openssl.backend",
    "ctypes",
    "encodings.idna",
    "glob",
    "resource",
    "uvloop",
)

# Import them now, before any fork. The workspace's process, which is forked first, then shares
# them too.
for _module in SHARED_MODULES if sys.platform == "linux" else ():
    with suppress(ImportError):  # A replica that needs the module reports the error.
        importlib.import_module(_module)
