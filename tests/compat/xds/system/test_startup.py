"""Tests for starting a process with and without the xDS API."""

import socket
import subprocess
import sys

import pytest

from tests.support.waiting import TIMEOUT_S


def serve(code: str, *options: str) -> subprocess.CompletedProcess[str]:
    program = f"import sys; {code}; from waypost._cli.main import main; sys.exit(main())"
    command = [sys.executable, "-c", program, "serve", "--port", "0", "--http-port", "0"]
    return subprocess.run(
        [*command, "--dns-port", "0", *options],
        capture_output=True, text=True, timeout=TIMEOUT_S, check=False,
    )  # fmt: skip


@pytest.mark.parametrize("missing", ["grpc", "google.protobuf"])
def test_missing_dependency_error_names_the_packages(missing: str) -> None:
    done = serve(f"sys.modules[{missing!r}] = None", "--xds-port", "0")

    assert done.returncode == 4
    assert f"The xDS API requires {missing}" in done.stderr
    assert "is not installed. Run pip install './waypost[xds]'" in done.stderr


def test_port_in_use_error_names_the_option() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        done = serve("pass", "--xds-port", str(port))

    assert done.returncode == 71
    assert f"Cannot listen on 127.0.0.1:{port}" in done.stderr
    assert "choose another port with --xds-port" in done.stderr


def test_disabled_api_is_not_imported() -> None:
    code = (
        "import asyncio, sys\n"
        "from waypost._server.config import ServerConfig\n"
        "from waypost._server.app import ServerThread\n"
        "ServerThread(ServerConfig(native_port=0, http_port=0)).start().stop()\n"
        "assert not {'grpc', 'envoy', 'google.protobuf'} & set(sys.modules)\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=TIMEOUT_S)
