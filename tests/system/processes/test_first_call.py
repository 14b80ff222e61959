"""Every worker process pays for its first call by name, so that call must load little code."""

import sys
from importlib.util import find_spec

from benchmarks.against import ROOT, Build
from tests.system.processes import startup

HEAVY = (
    "click",
    "cryptography.hazmat.primitives.serialization",
    "cryptography.x509",
    "rich",
    "statistics",
    "waypost._cli",
    "waypost._consensus",
    "waypost._server",
    "waypost._client.lifecycle.observer",
)
FOR_WRITERS = (
    "waypost._client.blocking",
    "waypost._client.core",
    "waypost._client.provider.desired_state",
    "waypost._client.registry",
    "waypost._client.link.request_sender",
    "waypost._client.provider.session",
    "waypost._base.protocol.native.admin_wire",
    "waypost._base.protocol.native.agent_wire",
    "waypost._base.protocol.reports.attempts",
    "waypost._base.protocol.native.commands",
    "waypost._base.protocol.native.configuration",
    "waypost._base.protocol.access.identities",
    "waypost._base.protocol.native.provider_wire",
    "waypost._base.protocol.routing.rollouts",
    "waypost._base.protocol.access.trust_rules",
)
"""Modules that only providers and operators need."""
PROGRAM = """
import os, ssl, sys
url = os.environ["PROVIDER"]
{prepare}
before = set(sys.modules)
ssl.SSLContext.load_verify_locations = None  # A call without TLS needs no trusted certificates.
import waypost
{call}
print(*set(sys.modules) - before)
"""


def test_first_secured_call_imports_no_heavy_module() -> None:
    assert all(map(find_spec, FOR_WRITERS)), "A module was renamed. Update the list."
    build = Build("this build", ROOT, sys.executable)
    with startup.deployment(build) as environment:
        for name, (prepare, call) in startup.CLIENTS.items():
            program = PROGRAM.format(prepare=prepare, call=call)
            imported = build.run("-c", program, **environment).split()

            assert "waypost._base.protocol.access.verify_node" in imported
            assert not set(HEAVY).intersection(imported), name
            if name != "ServiceConsumer":  # The simple API opens a complete client.
                assert not set(FOR_WRITERS).intersection(imported), name


IMPORTS_OF_THREADS = """
import os, sys, threading
def note(event, arguments):
    if event == "import" and threading.current_thread() is not threading.main_thread():
        print(arguments[0])
sys.addaudithook(note)
import waypost
address = os.environ["WAYPOST"].replace("127.0.0.1", "localhost")
with waypost.connect(address, cache_dir=None) as registry:
    registry.status()
"""


def test_connecting_imports_nothing_in_the_background() -> None:
    """A server may fork at any time, and its worker would inherit a half-imported module."""
    build = Build("this build", ROOT, sys.executable)
    with startup.deployment(build) as environment:
        assert build.run("-c", IMPORTS_OF_THREADS, **environment).split() == []
