"""Tests for ``waypost allow`` and the related access control commands."""

import json
import os
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.nodes import secured_config, server_in_thread
from tests.support.processes import Cli
from waypost._base.protocol.access.identities import Grants, grants_text
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.pki.cluster_secret import generate_cluster_secret

TOKEN = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"


@pytest.fixture
def open_server() -> Iterator[str]:
    """Return the address of a new node without identities."""
    with server_in_thread(http_port=None) as thread:
        yield thread.server.native_address


@pytest.fixture
def admin(cli: Cli, open_server: str) -> str:
    """Return an admin's connection string."""
    allowed = cli.run("allow", "ann", "--admin", server=open_server)
    assert allowed.code == 0
    return allowed.out.strip().removeprefix("WAYPOST=")


def test_connection_string_from_allow_is_enough_to_connect(
    cli: Cli, admin: str, open_server: str
) -> None:
    allowed = cli.run("allow", "orders", server=admin)
    assert cli.run("secure", "--enforce", server=admin).code == 0
    file = cli.directory / "orders"
    file.write_text(allowed.out)

    assert cli.run("list", "services", server=f"@{file}").code == 0
    refused = cli.run("cluster", "status", server=f"@{file}")
    assert refused.code == 4
    assert "'orders' lacks permission to " in refused.err
    assert cli.run("list", "services", server=open_server).code == 4
    assert cli.run("secure", "--back", server=admin).json["enforced"] is False
    assert cli.run("list", "services", server=open_server).code == 0


def test_refused_program_is_told_a_way_that_works(cli: Cli, admin: str) -> None:
    shop = cli.run("allow", "shop", "--calls", "pay", "--json", server=admin).json["waypost"]
    assert cli.run("secure", "--enforce", server=admin).code == 0

    refusal = cli.run("allow", "shop", "--add", "--keys", "x/", server=shop).err
    assert "--data-dir" in refusal
    assert "--add" not in refusal
    assert "--viewer" not in refusal

    for command in ("register till --port=1 --ttl=0", "list identities"):
        _, fix, _ = cli.run(*command.split(), server=shop).err.rsplit("'", 2)
        assert cli.run(*shlex.split(fix)[1:], server=admin).code == 0
        assert cli.run(*command.split(), server=shop).code == 0


@pytest.mark.parametrize(("command", "namespace"), [("resolve", "/"), ("watch", "qa")])
def test_denied_lookup_names_the_command_that_grants_it(
    cli: Cli, admin: str, command: str, namespace: str
) -> None:
    grants = "--register", "web", "--resolve", "db-*", "--keys-read", "ci/"
    allowed = cli.run("allow", "web", *grants, "--namespace", namespace, "--json", server=admin)
    web = allowed.json["waypost"]
    cli.run("register", "pay", "--host", "127.1.0.1", "--port", "1", "--ttl", "0", server=admin)
    assert cli.run("secure", "--enforce", server=admin).code == 0
    before = cli.run("whoami", server=web).json["grants"]

    problem, fix, _ = cli.spawn(command, "/pay", server=web).err.rsplit("'", 2)

    assert "lacks permission to resolve 'pay'" in problem
    assert cli.run(*shlex.split(fix)[1:], server=admin).code == 0
    assert cli.run("resolve", "/pay", server=web).code == 0
    after = cli.run("whoami", server=web).json["grants"]
    assert set(after.pop("resolve")) > set(before.pop("resolve"))
    assert after == before
    assert "--resolve SERVICE'" in cli.run("resolve", "/other*", server=web).err


def test_redirected_allow_warns_that_it_prints_no_new_token(cli: Cli, admin: str) -> None:
    first, second = (cli.run("allow", "orders", server=admin) for _ in range(2))

    assert "waypost rotate" not in first.err
    assert (second.code, second.json["event"]) == (0, "unchanged")
    assert "Run 'waypost rotate orders'" in second.err
    assert cli.run("allow", "orders", "--json", server=admin).err == ""


def test_allow_is_idempotent_and_changes_need_replace(cli: Cli, admin: str) -> None:
    file = cli.directory / "token"
    file.write_text(TOKEN)
    same = ("allow", "ci", "--register", "test-*", "--token-file", str(file))

    events = [cli.run(*same, server=admin).json["event"] for _ in range(3)]

    assert events == ["allowed", "unchanged", "unchanged"]
    other = cli.run("allow", "ci", "--register", "x", server=admin)
    assert (other.code, "--replace" in other.err) == (4, True)
    assert cli.run("allow", "ci", "--register", "x", "--replace", server=admin).code == 0
    (_, ci) = cli.run("list", "identities", server=admin).json["identities"]
    assert (ci["name"], ci["grants"]["register"], ci["tokens"]) == ("ci", ["x"], 1)


def test_calls_grants_the_own_name_and_only_the_named_services(cli: Cli, admin: str) -> None:
    cli.run("allow", "orders", "--calls", "prices", server=admin)

    grants = cli.run("list", "identities", server=admin).json["identities"][1]["grants"]
    assert (grants["register"], grants["calls"], grants["resolve"]) == (["orders"], ["prices"], [])


def test_job_calls_and_resolves_but_registers_nothing(cli: Cli, admin: str) -> None:
    allowed = cli.run("allow", "job", "--calls", "prices", "--no-register", server=admin)
    job = allowed.out.strip().removeprefix("WAYPOST=")
    assert cli.run("secure", "--enforce", server=admin).code == 0

    assert "lacks permission" not in cli.run("resolve", "prices", server=job).err
    assert "lacks permission" in cli.run("resolve", "stock", server=job).err
    assert "lacks permission" in cli.run("register", "job", "--port=1", "--ttl=0", server=job).err


def test_add_keeps_the_other_grants_the_namespace_and_the_expiry(cli: Cli, admin: str) -> None:
    add = "allow", "job", "--add", "--calls", "b"
    assert "does not exist" in cli.run(*add, server=admin).err
    cli.run("allow", "job", "--resolve=/a", "--namespace=test", "--expires=1h", server=admin)

    events = [cli.run(*add, server=admin).json["event"] for _ in range(2)]

    assert events == ["allowed", "unchanged"]
    (_, job) = cli.run("list", "identities", server=admin).json["identities"]
    assert [job["grants"][key] for key in ("register", "resolve", "calls")] == [
        [],
        ["/a"],
        ["test/b"],
    ]
    assert job["ends_in_ms"] > 0


@pytest.mark.parametrize("name", ["dns", "local", "anyone"])
def test_add_stores_no_implied_grant(cli: Cli, admin: str, name: str) -> None:
    def resolved() -> list[str]:
        identities = cli.run("list", "identities", server=admin).json["identities"]
        return next(each["grants"]["resolve"] for each in identities if each["name"] == name)

    assert cli.run("secure", "--enforce", server=admin).code == 0
    add = "allow", name, "--add", "--resolve", "web"

    refused = cli.run(*add, server=admin)
    assert (refused.code, "omit --add" in refused.err.lower()) == (4, True)

    assert cli.run("allow", name, "--resolve", "api", server=admin).code == 0
    assert cli.run(*add, server=admin).code == 0
    assert resolved() == ["api", "web"]


def test_replace_drops_a_namespace_only_on_request(cli: Cli, admin: str) -> None:
    def grants() -> tuple[str, list[str]]:
        (_, ci) = cli.run("list", "identities", server=admin).json["identities"]
        return ci["grants"]["namespace"], ci["grants"]["operate"]

    cli.run("allow", "ci", "--namespace", "staging", server=admin)
    command = "allow", "ci", "--replace", "--operate", "orders"

    refused = cli.run(*command, server=admin)
    assert (refused.code, "--namespace staging" in refused.err) == (4, True)
    assert cli.run(*command, "--namespace", "", server=admin).code == 4
    assert grants() == ("staging", [])

    cli.run(*command, "--namespace", "staging", server=admin)
    assert grants() == ("staging", ["staging/orders"])
    cli.run(*command, "--namespace", "/", server=admin)
    assert grants() == ("", ["orders"])


def test_expiry_of_an_existing_identity_is_set_or_refused(cli: Cli, admin: str) -> None:
    def left_ms() -> int:
        return int(cli.run("list", "identities", server=admin).json["identities"][1]["ends_in_ms"])

    token = cli.run("allow", "ci", server=admin).out
    refused = cli.run("allow", "ci", "--expires", "1h", server=admin)
    assert (refused.code, "different expiry" in refused.err, left_ms()) == (4, True, -1)

    for hours in 1, 3:
        command = "allow", "ci", "--expires", f"{hours}h"
        assert cli.run(*command, "--replace", server=admin).json["event"] == "allowed"
        assert (hours - 1) * 3_600_000 < left_ms() <= hours * 3_600_000
        for repeated in command, (*command, "--replace"), ("allow", "ci", "--replace"):
            assert cli.run(*repeated, server=admin).json["event"] == "unchanged"
    assert cli.run("list", "services", server=token).code == 0
    assert cli.run("allow", "ci", "--expires", "0", server=admin).code == 64


def test_expiry_survives_a_rotation_and_ends_with_a_warning(cli: Cli, admin: str) -> None:
    cli.run("allow", "ci", "--expires", "10m", server=admin)
    cli.run("rotate", "ci", server=admin)
    assert "in 10 min" in cli.show("list", "identities", server=admin).out
    assert " min. Run 'waypost rotate ci'" in cli.run("status", server=admin).out

    (file := cli.directory / "token").write_text(TOKEN)
    command = "allow", "ci", "--replace", "--token-file", str(file)
    assert "no longer expires" in cli.run(*command, server=admin).err
    cli.run("rotate", "ci", server=admin)
    assert cli.run("list", "identities", server=admin).json["identities"][1]["ends_in_ms"] == -1


def test_comma_separated_services_are_refused(cli: Cli, admin: str) -> None:
    result = cli.run("allow", "web", "--resolve", "a,b", server=admin)

    assert (result.code, "--resolve a --resolve b" in result.err) == (64, True)


def test_replacing_grants_reports_that_tokens_are_unchanged(cli: Cli, admin: str) -> None:
    cli.run("allow", "web", server=admin)
    replace = ("allow", "web", "--replace", "--resolve", "a")

    assert "Its tokens are unchanged" in cli.show(*replace, server=admin).out


def test_key_grants_cover_single_keys_or_prefixes(cli: Cli, admin: str) -> None:
    grants = ("--keys", "ci/", "--keys-read", "Shared", "--keys-read", "a*")

    assert cli.run("allow", "ci", *grants, server=admin).code == 0

    (_, ci) = cli.run("list", "identities", server=admin).json["identities"]
    assert ci["grants"]["keys"] == ["ci/*"]
    assert ci["grants"]["keys_read"] == ["Shared", "a*"]
    assert ci["grants"]["register"] == []


def test_list_shows_the_agent_grant(cli: Cli, admin: str) -> None:
    assert cli.run("allow", "web", "--agent", "web-*", server=admin).code == 0

    (_, web) = cli.run("list", "identities", server=admin).json["identities"]
    assert grants_text(Grants(**web["grants"])) == "run the agent of web-*"


def test_output_never_contains_the_token(cli: Cli, admin: str) -> None:
    token = admin.partition("@")[0]

    for command in (
        ["resolve", "none"],
        ["revoke", "none"],
        ["status"],
        ["resolve", "x", "--json"],
    ):
        result = cli.run(*command, server=admin)
        assert token not in result.out + result.err


def test_weak_token_is_refused(cli: Cli, admin: str) -> None:
    weak = Path(cli.directory / "weak")
    weak.write_text("hunter2")

    refused = cli.run("allow", "ci", "--token-file", str(weak), server=admin)

    assert refused.code == 64
    assert "openssl rand -hex 32" in refused.err


@pytest.mark.parametrize("has_secret", [False, True])
def test_data_directory_access_recovers_from_lost_admin_tokens(
    cli: Cli, tmp_path: Path, has_secret: bool
) -> None:
    secret = tmp_path / "secret"
    secret.write_text(generate_cluster_secret())
    config = NodeConfig(
        data_dir=str(tmp_path / "data"), secret_file=str(secret) if has_secret else ""
    )
    with server_in_thread(config, http_port=None) as thread:
        address = thread.server.native_address
        unauthenticated = cli.run("allow", "mallory", "--admin", server=address)
        key = unauthenticated.out.strip().removeprefix("WAYPOST=")
        if not has_secret:
            assert "'waypost secure' first" in cli.run("secure", "--enforce", server=key).err
            assert cli.run("secure", server=key).json["mode"] == "mixed"
        assert cli.run("secure", "--enforce", server=key).code == 0
        assert cli.run("allow", "ann", "--admin", server=address).code == 4
        assert "A token is not sufficient" in cli.run("secure", "--back", server=key).err

        operator = ("--data-dir", str(tmp_path / "data"))
        assert cli.run("revoke", "mallory", *operator).code == 0
        allowed = cli.run("allow", "ann", "--admin", *operator)
        assert "#" in allowed.out  # With a fingerprint, clients use TLS.

        assert (
            cli.run("list", "services", server=allowed.out.strip().removeprefix("WAYPOST=")).code
            == 0
        )
        assert cli.run("list", "services", server=key).code == 4
        assert (tmp_path / "data" / "waypost.sock").stat().st_mode & 0o77 == 0


def test_audit_log_records_operator_creating_first_admin(
    cli: Cli,
) -> None:
    data = cli.directory / "data"
    with server_in_thread(secured_config(data), http_port=None):
        allowed = cli.run("allow", "ann", "--admin", "--expires", "30d", "--data-dir", str(data))
        assert allowed.code == 0, allowed.err
        ann = allowed.out.strip().removeprefix("WAYPOST=")
        assert cli.run("allow", "orders", server=ann).code == 0

        audit_log = map(json.loads, cli.run("audit", server=ann).out.splitlines())
        lines = [each for each in audit_log if each["protocol"] == "native"]
        assert [(each["by"], each["did"][0]["name"]) for each in lines] == [
            ("operator", "ann"),
            ("ann", "orders"),
        ]
        assert [each["address"] for each in lines] == [f"uid {os.geteuid()}", "127.0.0.1"]


def test_resolve_with_revoked_token_ignores_the_cache(cli: Cli, admin: str) -> None:
    token = cli.run("allow", "db", server=admin).out.strip()
    assert cli.run("register", "db", "--port", "9", "--ttl", "0", server=admin).code == 0
    assert cli.run("resolve", "db", server=token).code == 0
    assert cli.run("revoke", "db", server=admin).code == 0

    result = cli.run("resolve", "db", server=token)

    assert (result.code, result.out) == (4, "")
    assert "token" in result.err


@pytest.mark.parametrize("ttl", ["0", "10s"])
@pytest.mark.parametrize("grant", ["--register", "--resolve"])
def test_register_without_the_grant_fails_without_retrying(
    cli: Cli, admin: str, grant: str, ttl: str
) -> None:
    token = cli.run("allow", "db", grant, "db", server=admin).out.strip()
    assert cli.run("secure", "--enforce", server=admin).code == 0

    result = cli.run("register", "web", "--port", "9", "--ttl", ttl, server=token)

    assert result.code == 4, result
    (line,) = result.err.splitlines()
    assert "lacks permission" in line
    assert "Tried" not in line


def test_wrapped_program_is_registered_once_the_grant_is_added(
    cli: Cli, admin: str, open_server: str
) -> None:
    token = cli.directory / "token"
    token.write_text(TOKEN)
    allow = ("allow", "db", "--token-file", str(token))
    assert cli.run(*allow, server=admin).code == 0
    assert cli.run("secure", "--enforce", server=admin).code == 0
    port = open_server.rpartition(":")[2]  # Any port that accepts connections will do.
    register = ("run", "web", "--port", port, "--json", "--", "sleep", "3600")

    with cli.start(*register, server=f"{TOKEN}@{open_server}") as wrapper:
        wrapper.wait_for_stderr("will keep retrying")
        assert cli.run(*allow, "--register", "web", "--replace", server=admin).code == 0

        assert wrapper.read_json()["event"] == "registered"


def test_viewer_reads_the_audit_log(cli: Cli, admin: str) -> None:
    viewer = cli.run("allow", "vic", "--viewer", server=admin).out.strip()
    assert cli.run("secure", "--enforce", server=admin).code == 0

    assert cli.run("list", "identities", server=viewer).code == 0
    assert cli.run("revoke", "ann", server=viewer).code == 4
    # The request passes the permission check, but this node has no files to read.
    assert "has no audit log" in cli.run("audit", server=viewer).err


def test_admin_can_end_its_own_token(cli: Cli, admin: str) -> None:
    old = cli.run("allow", "leaked", "--admin", "--json", server=admin).json["waypost"]
    assert cli.run("secure", "--enforce", server=admin).code == 0

    rotated = cli.run("rotate", "leaked", "--old", "0s", "--anyway", "--json", server=old)

    assert cli.run("list", "identities", server=rotated.json["waypost"]).code == 0
    assert cli.run("rotate", "leaked", server=old).code != 0
