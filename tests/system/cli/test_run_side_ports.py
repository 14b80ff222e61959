"""Tests that ``waypost run`` does not register a port that a loading application opens first."""

import sys
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.processes import Cli

APPLICATION = """
import os, socket, threading, time
from prometheus_client import start_http_server

side_port = int(os.environ["SIDE_PORT"])
if os.environ["SIDE"] == "metrics":
    start_http_server(side_port, "127.0.0.1")
else:
    listener = socket.create_server(("127.0.0.1", side_port))
    threading.Thread(target=lambda: [*iter(listener.accept, None)], daemon=True).start()

while not os.path.exists(os.environ["LOADED"]):
    time.sleep(0.02)

def app(environ, start_response):
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [b"orders"]

if __name__ == "__main__":
    import waitress

    waitress.serve(app, listen=os.environ["LISTEN"])
"""


def _prepare(folder: Path, side: str) -> dict[str, str]:
    """Write the application, and return its variables."""
    (folder / "shop.py").write_text(APPLICATION)
    return {
        "PYTHONPATH": str(folder),
        "SIDE": side,
        "SIDE_PORT": str(free_port()),
        "LOADED": str(folder / "loaded"),
        "LISTEN": f"127.0.0.1:{free_port()}",
    }


@pytest.mark.parametrize("patches", ["hooked", "plain"])
def test_metrics_port_is_skipped(cli: Cli, server: str, tmp_path: Path, patches: str) -> None:
    env = _prepare(tmp_path, "metrics")
    flags = ("--no-patch", "all") if patches == "plain" else ()
    arguments = "run", patches, *flags, "--", sys.executable, "-m", "shop"

    with cli.start(*arguments, server=server, env=env) as process:
        process.wait_for_stderr(f"If it is the service's port, pass --port {env['SIDE_PORT']}.")
        Path(env["LOADED"]).touch()
        process.wait_for_stderr(f"at {env['LISTEN']}.")

        assert process.stop().err.count("Waypost registered") == 1


def test_chosen_metrics_port_is_registered(cli: Cli, server: str, tmp_path: Path) -> None:
    env = _prepare(tmp_path, "metrics")
    arguments = "run", "exporter", "--port", env["SIDE_PORT"], "--", sys.executable, "-m", "shop"

    with cli.start(*arguments, server=server, env=env) as process:
        process.wait_for_stderr("Waypost registered")

        assert f":{env['SIDE_PORT']}." in process.stop().err


@pytest.mark.parametrize("library", ["waitress", "daphne"])
def test_no_port_is_guessed_while_a_server_loads(
    cli: Cli, server: str, tmp_path: Path, library: str
) -> None:
    env = _prepare(tmp_path, "other")
    host, _, port = env["LISTEN"].partition(":")
    listen = ("--listen", env["LISTEN"]) if library == "waitress" else ("-b", host, "-p", port)
    arguments = "run", library, "--", sys.executable, "-m", library, *listen, "shop:app"

    with cli.start(*arguments, server=server, env=env) as process:
        process.wait_for_stderr(f"{library} has not finished starting.")
        Path(env["LOADED"]).touch()
        process.wait_for_stderr(f"at {env['LISTEN']}.")

        log = process.stop().err
        assert log.count("Waypost registered") == 1
        assert "pass --port" in log
