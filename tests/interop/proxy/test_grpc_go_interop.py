"""The interoperability tests of grpc-go pass through the proxy.

Source: https://github.com/grpc/grpc/blob/master/doc/interop-test-descriptions.md
"""

from collections.abc import Iterator

import pytest

from tests.interop.proxy.wrapped_programs import Programs
from tests.support.clients.xds.programs import GRPC_GO
from tests.support.clients.xds.secured_cluster import SecuredCluster
from tests.support.downloads import from_go
from tests.support.ports import free_port
from tests.support.waiting import poll_until

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(900),  # The first run compiles the programs.
]

CASES = (
    "empty_unary",
    "large_unary",
    "client_streaming",
    "server_streaming",
    "ping_pong",
    "empty_stream",
    "timeout_on_sleeping_server",
    "cancel_after_begin",
    "cancel_after_first_response",
    "status_code_and_message",
    "special_status_message",
    "custom_metadata",
    "unimplemented_method",
    "unimplemented_service",
    "rpc_soak",
    "channel_soak",
    "orca_per_rpc",
    "orca_oob",
)
"""The other cases need Google's credentials, apart from ``pick_first_unary``. That case needs a
server that returns its id, and fails against grpc-go's server even without a proxy."""
OPTIONS = (
    "--server_port=0",  # The host then includes the port.
    "--soak_per_iteration_max_acceptable_latency_ms=60000",
    "--soak_overall_timeout_seconds=60",
)
ORCA = '--service_config_json={"loadBalancingConfig": [{"test_backend_metrics_load_balancer": {}}]}'
"""Without this policy, the client ignores the load reports that the ORCA cases expect."""


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Programs]:
    """Programs on a cluster in which grpc-go's server is the service ``interop``."""
    server, port = from_go("google.golang.org/grpc/interop/server", GRPC_GO), free_port()
    directory = tmp_path_factory.mktemp("interop")
    with SecuredCluster(directory) as cluster, Programs(cluster, directory) as programs:
        programs.serve("interop", port, "--", server, f"--port={port}")
        yield programs


def run_case(programs: Programs, case: str) -> str:
    """Check that a case passes, and return the log of the client and its proxy."""
    client = from_go("google.golang.org/grpc/interop/client", GRPC_GO)
    command = "sh", "-c", 'exec "$@" --server_host="$URL"', "sh", client, f"--test_case={case}"
    options = (*OPTIONS, ORCA) if case.startswith("orca") else OPTIONS
    process = programs.call("interop.waypost:10000", *command, *options)

    assert process.wait().code == 0, process
    assert "Traceback" not in process.err, process
    return process.err


@pytest.mark.parametrize("case", CASES)
def test_case_passes(programs: Programs, case: str) -> None:
    run_case(programs, case)


def test_proxy_sees_the_status_of_each_call(programs: Programs) -> None:
    """The cases also pass through a tunnel, which cannot report a status."""
    run_case(programs, "unimplemented_method")

    def description() -> str:
        return programs.cluster.run("describe", "interop")

    poll_until(lambda: "UNIMPLEMENTED" in description(), description)


def test_closing_a_channel_logs_no_warning(programs: Programs) -> None:
    """The GOAWAY of grpc-go 1.85 names the client's own last stream, which nghttp2 rejects."""
    assert "Cannot forward" not in run_case(programs, "channel_soak")
