"""Tests for ``waypost describe``, and for the crashes that it shows."""

import json
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.nodes import secured_config, server_in_thread
from tests.support.ports import free_port
from tests.support.processes import Cli
from tests.support.secured import connection_string_for
from tests.support.waiting import poll_until

SERVER = """
import os, socket, sys, time
listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
listener.settimeout(0.02)
while not os.path.exists(sys.argv[2]):
    try:
        listener.accept()[0].close()
    except TimeoutError:
        pass
"""
REGISTER = "import waypost; registry = waypost.connect().blocking()\n"


@pytest.fixture(scope="module")
def admin(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Return the operator's connection string for a secured node."""
    config = secured_config(tmp_path_factory.mktemp("node"))
    with server_in_thread(config, http_port=None) as thread:
        yield connection_string_for(thread.server)


def describe(cli: Cli, server: str, name: str) -> dict[str, Any]:
    described: dict[str, Any] = json.loads(cli.run("describe", name, server=server).out or "{}")
    return described


def outcome(cli: Cli, server: str, name: str) -> tuple[str, str]:
    """Return a service's state, and the reason for its last change."""
    described = describe(cli, server, name)
    return described["state"], described["history"][-1]["instance"]["why"]


@pytest.mark.parametrize(
    ("name", "end", "why"),
    [
        ("killed", "os.kill(os.getpid(), 9)", "was killed by signal 9 (SIGKILL)"),
        ("failed", "sys.exit(3)", "exited with code 3"),
        ("finished", "sys.exit(0)", ""),
        ("stopped", "", ""),
    ],
)
def test_program_that_ends_unasked_and_unsuccessfully_has_crashed(
    cli: Cli, admin: str, tmp_path: Path, name: str, end: str, why: str
) -> None:
    port, flag = str(free_port()), tmp_path / "end"
    program = sys.executable, "-c", SERVER + end, port, str(flag)
    with cli.start("run", name, "--port", port, "--", *program, server=admin) as wrapper:
        poll_until(lambda: describe(cli, admin, name).get("state") == "registered")
        if end:
            flag.touch()
            wrapper.wait()
        else:
            wrapper.stop()

    expected = ("down", f"crashed: the program {why}") if why else ("absent", "deregistered")
    assert outcome(cli, admin, name) == expected
    assert (f"{name} is down" in cli.run("list", "services", server=admin).err) == bool(why)
    assert cli.run("deregister", name, server=admin).code == 0
    assert describe(cli, admin, name)["state"] == "absent"


@pytest.mark.parametrize(
    ("name", "code"),
    [
        ("at-exit", "registry.register('at-exit', port=1); 1 / 0"),
        ("in-block", "with registry.register('in-block', port=1): 1 / 0"),
        ("in-client", "with registry: registry.register('in-client', port=1); 1 / 0"),
    ],
)
def test_uncaught_exception_is_a_crash(cli: Cli, admin: str, name: str, code: str) -> None:
    cli.spawn("-c", REGISTER + code, command=[sys.executable], server=admin)

    assert outcome(cli, admin, name) == ("down", "crashed: the program raised ZeroDivisionError")


def test_gunicorn_that_gives_up_has_crashed(cli: Cli, admin: str, tmp_path: Path) -> None:
    (app := tmp_path / "app.py").write_text("def app(environ, start): ...")
    (config := tmp_path / "config.py").write_text(
        "import waypost; when_ready = waypost.gunicorn.registered('unicorn')"
    )
    options = "-c", str(config), "--chdir", str(tmp_path), "-b", "127.0.0.1:0", "app:app"
    with cli.start(*options, command=[sys.executable, "-m", "gunicorn"], server=admin) as master:
        poll_until(lambda: describe(cli, admin, "unicorn").get("state") == "registered")
        app.write_text("import a_module_that_is_missing")
        master.send_signal(signal.SIGHUP)
        master.wait()

    assert outcome(cli, admin, "unicorn") == ("down", "crashed: gunicorn exited with code 3")


def test_description_shows_what_the_token_may_see(cli: Cli, admin: str, tmp_path: Path) -> None:
    (path := tmp_path / "shop.toml").write_text(
        "source = 'shop'\n[services.orders]\nmin_instances = 3\n[services.mail]\n"
    )
    permanent = "--port", "1", "--host", "127.0.0.1", "--ttl", "0", "--version", "1"
    for arguments in (
        ("apply", str(path)),
        ("register", "orders", "--id", "o1", *permanent),
        ("register", "orders", "--id", "o2", *permanent[:-1], "2"),
        ("split", "orders", "1=100", "2=0"),
    ):
        assert cli.run(*arguments, server=admin).code == 0
    reader = cli.run("allow", "reader", "--resolve", "orders", server=admin).out.strip()
    # The service was down between its declaration and its first instance.
    poll_until(lambda: "ServiceDegraded" in str(describe(cli, admin, "orders")["problems"]))

    full, limited = describe(cli, admin, "orders"), describe(cli, reader, "orders")
    assert (full["state"], full["declared"]["source"]) == ("degraded", "shop")
    assert [each["id"] for each in full["instances"]] == ["o1", "o2"]
    assert full["hidden"] == {}
    assert [*limited["hidden"]] == ["checks", "callers", "routes", "actors"]
    assert [each["kind"] for each in limited["problems"]] == ["ServiceDegraded"]
    screen = cli.show("describe", "orders", server=reader).out
    for text in "minimum is 3", "source: shop", "may not see the checks", "o1":
        assert text in screen
    assert "The split gives it 0%." in screen
    assert "Did you mean 'orders'?" in cli.run("rollout", "status", "order", server=admin).err
    assert cli.run("describe", "mail", server=reader).code == 4
    assert cli.run("describe", "unknown", server=admin).code == 1
    assert cli.run("deregister", "mail", server=admin).code == 5
    listed = json.loads(cli.run("list", "services", server=admin).out)["services"]
    assert {"mail": "down", "orders": "degraded"}.items() <= {
        each["service"]: each["state"] for each in listed
    }.items()
