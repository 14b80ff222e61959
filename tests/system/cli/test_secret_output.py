"""Tests for the commands that write a token or a secret to a file."""

import stat
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.nodes import secured_config, server_in_thread
from tests.support.processes import Cli
from tests.support.waiting import poll_until
from waypost._base.protocol.access.credentials import validate_token
from waypost._server.pki.cluster_secret import read_cluster_secret


def mode_of(file: Path) -> int:
    return stat.S_IMODE(file.stat().st_mode)


@pytest.fixture
def admin(cli: Cli) -> Iterator[str]:
    """Return an admin's connection string."""
    with server_in_thread(http_port=None) as thread:
        allowed = cli.run("allow", "ann", "--admin", server=thread.server.native_address)
        assert cli.run("secure", "--enforce", server=allowed.out).code == 0
        yield allowed.out


def test_tokens_are_saved_privately_and_not_printed(cli: Cli, admin: str) -> None:
    file = cli.directory / "orders"
    for command in (("allow", "orders"), ("rotate", "orders", "--old", "0")):
        file.touch()
        file.chmod(0o644)

        result = cli.run(*command, "--output", str(file), server=admin)

        assert (result, mode_of(file)) == ((0, "", ""), 0o600)
        assert cli.run("list", "services", server=f"@{file}").code == 0


def test_token_only_omits_the_addresses(cli: Cli, admin: str) -> None:
    file = cli.directory / "token"
    cli.run("allow", "orders", "--token-only", "--output", str(file), server=admin)

    validate_token(file.read_text().strip())
    validate_token(cli.run("rotate", "orders", "--token-only", server=admin).out.strip())
    validate_token(
        cli.run("rotate", "orders", "--token-only", "--json", server=admin).json["token"]
    )


def test_repeated_allow_keeps_its_file_and_fails_without_one(cli: Cli, admin: str) -> None:
    file = cli.directory / "orders"
    command = "allow", "orders", "--output", str(file)
    cli.run(*command, server=admin)
    saved = file.read_text()

    assert (cli.run(*command, server=admin).code, file.read_text()) == (0, saved)
    file.unlink()
    lost = cli.run(*command, server=admin)
    assert (lost.code, "waypost rotate orders --output" in lost.err) == (4, True)


def test_unusable_path_is_reported_before_a_token_exists(cli: Cli, admin: str) -> None:
    file = cli.directory / "missing" / "orders"

    result = cli.run("allow", "orders", "--output", str(file), server=admin)

    assert (result.code != 0, str(file) in result.err) == (True, True)
    assert len(cli.run("list", "identities", server=admin).json["identities"]) == 2  # With "dns".


def test_cluster_secret_and_invite_are_saved_privately(cli: Cli) -> None:
    secret, invite, data = (cli.directory / name for name in ("secret", "invite", "data"))
    assert cli.run("cluster", "secret", "--output", str(secret)) == (0, "", "")
    saved = read_cluster_secret(secret).text

    assert cli.run("cluster", "secret", "--output", str(secret)).code == 64
    assert (read_cluster_secret(secret).text, mode_of(secret)) == (saved, 0o600)
    with server_in_thread(secured_config(data), http_port=None):
        result = cli.run("cluster", "invite", "--data-dir", str(data), "--output", str(invite))
    assert result == (0, "", "")
    assert (invite.read_text()[:4], mode_of(invite)) == ("wpn_", 0o600)


def test_redirected_secret_makes_its_file_private(cli: Cli) -> None:
    file = cli.directory / "output"
    data = "--data-dir", str(cli.directory / "data")

    def mode_after(*command: str) -> int:
        with file.open("w") as redirected:
            file.chmod(0o664)
            assert cli.spawn(*command, stdout=redirected).code == 0
        assert file.read_text()
        return mode_of(file)

    assert mode_after("cluster", "secret") == 0o600
    with server_in_thread(secured_config(cli.directory / "data"), http_port=None):
        assert mode_after("allow", "orders", *data) == 0o600
        assert mode_after("allow", "orders", *data) == 0o664  # No token is printed again.
        assert mode_after("rotate", "orders", *data) == 0o600
        assert mode_after("cluster", "invite", *data) == 0o600


def test_output_of_up_is_private_only_with_the_summary(cli: Cli) -> None:
    services = cli.directory / "services.toml"
    services.write_text('[workers.idle]\ncommand = "sleep 60"\n[workers.other]\ncommand = "true"')
    up = "up", str(services), "--without", "other"
    file = cli.directory / "output"

    with file.open("w") as redirected:
        file.chmod(0o664)
        assert cli.spawn(*up, "--", "echo", "done", stdout=redirected).code == 0
        assert (file.read_text(), mode_of(file)) == ("done\n", 0o664)

        with cli.start(*up, stdout=redirected):
            poll_until(lambda: "console" in file.read_text())
        assert mode_of(file) == 0o600


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_no_token_is_issued_for_a_file_that_stays_readable(cli: Cli, admin: str) -> None:
    orders = cli.run("allow", "orders", server=admin).out
    before = cli.run("list", "identities", server=admin).json

    for command in ("allow", "prices"), ("rotate", "orders", "--old", "0"):
        # Not even root can change the mode of this regular file.
        with Path("/proc/self/comm").open("w") as redirected:
            result = cli.spawn(*command, server=admin, stdout=redirected)
        assert (result.code != 0, "cannot be made private" in result.err) == (True, True)

    assert cli.run("list", "identities", server=admin).json == before
    assert cli.run("list", "services", server=orders).code == 0


@pytest.mark.parametrize(("mode", "is_exposed"), [(0o644, True), (0o640, False)])
@pytest.mark.needs("agent")
def test_exposed_token_file_causes_warnings(
    cli: Cli, admin: str, mode: int, is_exposed: bool
) -> None:
    file = cli.directory / "agent.token"
    assert cli.run("allow", "m", "--agent", "m", "--output", str(file), server=admin).code == 0
    file.chmod(mode)

    options = "--name", "m", "--http-port", "0", "--dns-port", "0"
    with cli.start("agent", *options, server=f"@{file}") as agent:
        agent.wait_for_stdout("ready")
        assert (f"chmod 600 {file}" in agent.stop().err) == is_exposed
