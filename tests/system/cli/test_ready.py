"""The ``waypost ready`` command."""

from functools import partial

from tests.support.processes import Cli


def test_exit_code_gives_the_verdict(cli: Cli) -> None:
    with cli.serve() as node:
        run, start = partial(cli.run, server=node.address), partial(cli.start, server=node.address)
        assert run("ready", "orders").code == 64
        cli.env["WAYPOST_VERSION"] = "2"
        assert run("ready", "orders", "--timeout", "0").code == 1
        run("rollout", "orders", "--to", "2", "--no-wait")
        with start("ready", "orders") as waiting:
            assert waiting.read_json()["state"] == "unregistered"
            assert run("register", "orders", "--port", "9", "--ttl", "0").code == 0
            assert waiting.read_json()["state"] == "canary"
            assert run("ready", "orders", "--timeout", "0").code == 6
            run("rollout", "abort", "orders")
            assert "'waypost rollout /orders --to 2'" in waiting.read_json()["why"]
            assert waiting.wait().code == 5
        run("rollout", "promote", "orders", "2")
        assert run("ready", "orders").code == 0


def test_version_that_was_not_measured_gets_a_warning(cli: Cli) -> None:
    with cli.serve() as node:
        run = partial(cli.run, server=node.address)
        run("register", "orders", "--port", "9", "--ttl", "0", "--id", "a", "--version", "2")
        run("rollout", "orders", "--to", "2", "--steps", "50", "--hold", "0s")

        result = run("ready", "orders", "--instance", "a")

    assert (result.code, "not measured. No caller has reported" in result.err) == (0, True), result


def test_command_waits_through_an_outage(cli: Cli) -> None:
    command = "ready", "orders", "--version", "2"
    with cli.start(*command, server="127.0.0.1:1") as waiting:
        assert cli.run(*command, "--timeout", "0", server="127.0.0.1:1").code == 3
        assert waiting.read_json()["state"] == "unreachable"
        assert waiting.is_running
