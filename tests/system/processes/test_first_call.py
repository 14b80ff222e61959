"""Every worker process pays for its first call by name, so that call must load little code."""

import sys

from benchmarks import startup
from benchmarks.against import ROOT, Build

HEAVY = (
    "click",
    "cryptography.hazmat.primitives.serialization",
    "cryptography.x509",
    "rich",
    "statistics",
    "waypost._cli",
    "waypost._consensus",
    "waypost._protocol.mcp_a2a.descriptions",
    "waypost._protocol.mcp_a2a.mcp_messages",
    "waypost._server",
    "waypost.integrations._inbound",
)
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
    build = Build("this build", ROOT, sys.executable)
    with startup.deployment(build) as environment:
        for name, (prepare, call) in startup.CLIENTS.items():
            program = PROGRAM.format(prepare=prepare, call=call)
            imported = build.run("-c", program, **environment).split()

            assert "waypost._protocol.verify_node" in imported
            assert not set(HEAVY).intersection(imported), name
