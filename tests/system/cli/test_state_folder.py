"""Tests for the data of a ``waypost serve`` without ``--data-dir``."""

import contextlib
import os
import socket
import sys
import urllib.request
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

import waypost
from tests.support.ports import free_port
from tests.support.processes import FREE_API_PORTS, Cli, Process
from tests.support.terminal import start_on_terminal
from tests.support.waiting import poll_until
from waypost._cli.serve.state_folder import state_folder


class Plain:
    """Starts ``waypost serve`` on one port, again and again."""

    def __init__(self, cli: Cli) -> None:
        self.cli, self.port = cli, free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.command = ("serve", "--port", str(self.port), *FREE_API_PORTS)
        self.folder = Path(cli.env["XDG_STATE_HOME"], "waypost")
        self.directory = self.folder / str(self.port)
        self.process: Process

    @contextlib.contextmanager
    def running(self, *options: str, **env: str) -> Generator[dict[str, Any]]:
        """Yield the ready event, and then kill the node."""
        with self.cli.start(*self.command, *options, env=env) as self.process:
            yield self.process.read_json()

    def register(self, name: str) -> None:
        with waypost.connect(self.address, cache_dir=None) as registry:
            registry.register(name, id="i1", host="127.0.0.1", port=1, ttl=0)

    def has(self, name: str) -> bool:
        return f'"{name}"' in self.cli.run("list", "services", server=self.address).out


@pytest.fixture
def plain(cli: Cli) -> Plain:
    return Plain(cli)


def key(ready: dict[str, Any], value: bytes | None = None) -> bytes:
    url = f"http://{ready['http']}/v1/kv/color?raw"
    request = urllib.request.Request(url, value, method="PUT" if value else "GET")
    with urllib.request.urlopen(request) as response:
        return bytes(response.read())


def test_plain_node_keeps_its_data_after_a_crash(plain: Plain) -> None:
    with plain.running("--with", "consul") as ready:
        plain.register("db")
        key(ready, b"blue")

    with plain.running("--with", "consul") as ready:
        assert (ready["durable"], ready["data_dir"]) == (True, str(plain.directory))
        assert plain.has("db")
        assert key(ready) == b"blue"
    assert plain.directory.stat().st_mode & 0o077 == 0


def test_banner_names_the_directory(plain: Plain) -> None:
    with start_on_terminal(plain.cli, *plain.command) as terminal:
        terminal.wait_for_stdout(f"Data is stored on disk in {plain.directory}.")


@pytest.mark.parametrize("options", ["--in-memory", "--port 0"])
def test_node_in_memory_writes_nothing(plain: Plain, options: str) -> None:
    with plain.running(*options.split()) as ready:
        assert (ready["durable"], ready["data_dir"]) == (False, "")
    assert not plain.folder.exists()


def test_node_without_a_writable_folder_says_that_it_runs_in_memory(plain: Plain) -> None:
    with plain.running(XDG_STATE_HOME=f"{__file__}/state") as ready:
        assert not ready["durable"]
        plain.process.wait_for_stderr("data is stored in memory")


@pytest.mark.parametrize("pattern", ["identity.json", "wal-*.log"])
def test_error_about_the_stored_data_names_the_flag(plain: Plain, pattern: str) -> None:
    with plain.running():
        plain.register("db")
    for file in plain.directory.glob(pattern):
        file.write_bytes(b"damaged" * 2_000)

    refused = plain.cli.spawn(*plain.command)

    assert refused.code == 65
    assert "--in-memory" in refused.err
    assert str(plain.directory) in refused.err
    with plain.running("--in-memory"):
        assert not plain.has("db")


def test_second_node_is_told_that_the_port_is_taken(plain: Plain) -> None:
    with plain.running():
        refused = plain.cli.spawn(*plain.command)
        plain.register("db")

    assert refused.code == 71
    assert "--in-memory" not in refused.err


def test_data_follows_the_name_and_not_the_address(plain: Plain) -> None:
    with plain.running():
        plain.register("db")
    with plain.running("--name", "b") as ready:
        assert (ready["node"], ready["data_dir"]) == ("b", f"{plain.directory}-b")
    with plain.running("--name", "local", "--host", "localhost"):
        assert plain.has("db")


def test_nodes_on_two_loopback_addresses_share_a_port(plain: Plain) -> None:
    with plain.running(), plain.running("--host", "127.0.0.2") as ready:
        assert ready["data_dir"] == f"{plain.directory}@127.0.0.2"


@pytest.mark.parametrize("options", ["--host 192.0.2.1", "--secured", "--join 127.0.0.1:1"])
def test_secured_node_or_member_needs_a_named_directory(plain: Plain, options: str) -> None:
    refused = plain.cli.run(*plain.command, *options.split())

    assert refused.code == 64
    assert "--data-dir" in refused.err
    assert not plain.folder.exists()


def test_only_leases_that_are_renewed_outlast_a_restart(plain: Plain) -> None:
    program = (
        "import sys, time, waypost\n"
        "registry = waypost.connect(sys.argv[1], cache_dir=None).blocking()\n"
        "registry.register(sys.argv[2], host='127.0.0.1', port=int(sys.argv[3]), ttl=2)\n"
        "time.sleep(600)"
    )
    with contextlib.ExitStack() as stack:

        def provide(name: str) -> Process:
            # The port stays open without the provider, as if another program had taken it.
            port = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            command = [sys.executable, "-c", program, plain.address, name, str(port)]
            return stack.enter_context(Process(command))

        with plain.running():
            gone, _ = provide("gone"), provide("alive")
            poll_until(lambda: plain.has("gone") and plain.has("alive"), "both have registered")
        gone.kill()

        def resolves(name: str) -> bool:
            return plain.cli.run("resolve", name, server=plain.address).code == 0

        with plain.running():
            assert resolves("alive")
            poll_until(lambda: not resolves("gone"), "the old lease is evicted")
            assert resolves("alive")


@pytest.mark.parametrize(
    ("platform", "expected"),
    [("linux", ".local/state"), ("darwin", "Library/Application Support"), ("win32", "Local")],
)
def test_state_folder_is_in_the_usual_place(tmp_path: Path, platform: str, expected: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", "relative")
        patch.setenv("HOME", str(tmp_path))
        patch.setenv("LOCALAPPDATA", os.fspath(tmp_path / "Local"))
        patch.setattr("sys.platform", platform)
        folder = state_folder()

    assert folder == tmp_path / expected / "waypost"
