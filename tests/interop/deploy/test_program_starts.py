"""Start real programs that have no hook: gunicorn, and an Elixir release."""

import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from tests.support.ports import free_port
from tests.support.processes import Cli
from tests.support.waiting import TIMEOUT_S
from waypost._client.lifecycle.sockets import count_waiting

pytestmark = pytest.mark.outside_gate("It needs a large runtime that the gate does not install.")

SLOW_APP = """
import os, time

while not os.path.exists("loaded"):
    time.sleep(0.05)

def app(environ, start_response):
    start_response("200 OK", [])
    return [b"ok"]
"""
MIX_PROJECT = """
defmodule Shop.MixProject do
  use Mix.Project
  def project, do: [app: :shop, version: "1.0.0"]
  def application, do: [mod: {Shop, []}]
end
"""
ELIXIR_APP = r"""
defmodule Shop do
  use Application

  def start(_type, _arguments) do
    Process.sleep(2000)  # Erlang's own ports are open by now.
    port = String.to_integer(System.fetch_env!("PORT"))
    {:ok, listener} = :gen_tcp.listen(port, ip: {127, 0, 0, 1}, active: false)
    Task.start_link(fn -> serve(listener) end)
  end

  def migrate, do: IO.puts("Migrated on #{node()}.")

  defp serve(listener) do
    {:ok, socket} = :gen_tcp.accept(listener)
    :gen_tcp.recv(socket, 0)
    :gen_tcp.send(socket, "HTTP/1.0 200 OK\r\n\r\nshop")
    :gen_tcp.close(socket)
    serve(listener)
  end
end
"""
ELIXIR_SERVICES = """
[jobs.migrate]
command = "_build/prod/rel/shop/bin/shop eval Shop.migrate"
env = { ELIXIR_ERL_OPTIONS = "-sname migrate@localhost" }  # A name starts the daemon epmd.

[services.shop.run]
command = "_build/prod/rel/shop/bin/shop start"
env = { RELEASE_NODE = "shop@localhost" }
after = ["migrate"]
"""


@pytest.fixture
def cli(tmp_path: Path) -> Cli:
    return Cli(tmp_path)


def test_probe_does_not_hold_the_only_worker_of_gunicorn(cli: Cli) -> None:
    port = free_port()
    (cli.directory / "slow.py").write_text(SLOW_APP)
    # Without its timeout, gunicorn never replaces a worker that a probe holds.
    command = f"{sys.executable} -m gunicorn slow:app --bind 127.0.0.1:{port} --timeout 0"
    file = cli.directory / "services.toml"
    file.write_text(
        f'[services.web.run]\ncommand = "{command}"\nport = {port}\nno_patch = "gunicorn"'
    )

    with cli.start("up", str(file)) as process:
        process.wait_for_stderr("Booting worker")
        process.expect(lambda: count_waiting(port) > 0, "the probe has connected")

        with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as caller:
            caller.sendall(b"GET / HTTP/1.0\r\n\r\n")
            assert "Waypost registered" not in process.err
            (cli.directory / "loaded").touch()

            assert b"200 OK" in caller.recv(1024)
        process.wait_for_event("ready")
        assert "It found gunicorn" not in process.err


@pytest.mark.skipif(shutil.which("mix") is None, reason="needs Elixir")
def test_elixir_release_starts_after_its_job(cli: Cli) -> None:
    _build_release(cli.directory)
    file = cli.directory / "services.toml"
    file.write_text(ELIXIR_SERVICES)
    env = {"ERL_EPMD_PORT": str(free_port()), "HOME": str(cli.directory)}

    with cli.start("up", str(file), env=env) as process:
        process.wait_for_stderr("Migrated on migrate@localhost.")
        ready = process.wait_for_event("ready")

        (shop,) = [replica for replica in ready["replicas"] if replica["name"] == "shop"]
        assert httpx.get(f"http://{shop['address']}", timeout=TIMEOUT_S).text == "shop"


def _build_release(directory: Path) -> None:
    (directory / "mix.exs").write_text(MIX_PROJECT)
    (directory / "lib").mkdir()
    (directory / "lib/shop.ex").write_text(ELIXIR_APP)

    env = os.environ | {"MIX_ENV": "prod", "HOME": str(directory)}
    subprocess.run(["mix", "release", "--quiet"], cwd=directory, env=env, check=True)
