"""Tests for ``waypost allow`` and the related access control commands."""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.cli.programs import World
from waypost._protocol.identities import Grants, grants_text
from waypost._server.app import ServerThread
from waypost._server.cluster.startup import NodeConfig
from waypost._server.config import ServerConfig
from waypost._server.pki.cluster_secret import generate_cluster_secret

OWN = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"


@pytest.fixture
def open_server() -> Iterator[str]:
    """A registry of its own for each test, in which there is no identity yet."""
    thread = ServerThread(ServerConfig(native_port=0, http_port=None)).start()
    yield thread.server.native_address
    thread.stop()


@pytest.fixture
def admin(world: World, open_server: str) -> str:
    """What $WAYPOST is to be for an admin."""
    made = world.run("allow", "ann", "--admin", server=open_server)
    assert made.code == 0
    return made.out.strip().removeprefix("WAYPOST=")


def test_connection_string_from_allow_is_enough_to_connect(
    world: World, admin: str, open_server: str
) -> None:
    made = world.run("allow", "orders", server=admin)
    assert world.run("secure", "--enforce", server=admin).code == 0
    file = world.directory / "orders"
    file.write_text(made.out)

    assert world.run("services", server=f"@{file}").code == 0
    refused = world.run("cluster", "status", server=f"@{file}")
    assert refused.code == 4
    assert "'orders' lacks permission to " in refused.err
    assert world.run("services", server=open_server).code == 4
    assert world.run("secure", "--back", server=admin).json["enforced"] is False
    assert world.run("services", server=open_server).code == 0


def test_redirected_allow_warns_that_an_existing_identity_gets_no_token(
    world: World, admin: str
) -> None:
    first, second = (world.run("allow", "orders", server=admin) for _ in range(2))

    assert "waypost rotate" not in first.err
    assert (second.code, second.json["event"]) == (0, "unchanged")
    assert "Run 'waypost rotate orders'" in second.err
    assert world.run("allow", "orders", "--json", server=admin).err == ""


def test_to_allow_the_same_again_changes_nothing_and_something_else_must_be_meant(
    world: World, admin: str
) -> None:
    file = world.directory / "token"
    file.write_text(OWN)
    same = ("allow", "ci", "--register", "test-*", "--token-file", str(file))

    events = [world.run(*same, server=admin).json["event"] for _ in range(3)]

    assert events == ["allowed", "unchanged", "unchanged"]
    other = world.run("allow", "ci", "--register", "x", server=admin)
    assert (other.code, "--replace" in other.err) == (4, True)
    assert world.run("allow", "ci", "--register", "x", "--replace", server=admin).code == 0
    (_, ci) = world.run("allow", "--list", server=admin).json["identities"]
    assert (ci["name"], ci["grants"]["register"], ci["tokens"]) == ("ci", ["x"], 1)


def test_comma_separated_services_are_refused(world: World, admin: str) -> None:
    result = world.run("allow", "web", "--resolve", "a,b", server=admin)

    assert (result.code, "--resolve a --resolve b" in result.err) == (64, True)


def test_replacing_grants_reports_that_tokens_are_unchanged(world: World, admin: str) -> None:
    world.run("allow", "web", server=admin)
    replace = ("allow", "web", "--replace", "--resolve", "a")

    assert "Its tokens are unchanged" in world.show(*replace, server=admin).out


def test_keys_are_given_one_by_one_or_with_all_below(world: World, admin: str) -> None:
    given = ("--keys", "ci/", "--keys-read", "Shared", "--keys-read", "a*")

    assert world.run("allow", "ci", *given, server=admin).code == 0

    (_, ci) = world.run("allow", "--list", server=admin).json["identities"]
    assert ci["grants"]["keys"] == ["ci/*"]
    assert ci["grants"]["keys_read"] == ["Shared", "a*"]
    assert ci["grants"]["register"] == []


def test_list_shows_the_agent_grant(world: World, admin: str) -> None:
    assert world.run("allow", "web", "--agent", "web-*", server=admin).code == 0

    (_, web) = world.run("allow", "--list", server=admin).json["identities"]
    assert grants_text(Grants(**web["grants"])) == "run the agent of web-*"


def test_no_message_shows_the_token_that_was_used(world: World, admin: str) -> None:
    token = admin.partition("@")[0]

    for command in (
        ["resolve", "none"],
        ["revoke", "none"],
        ["status"],
        ["resolve", "x", "--json"],
    ):
        ended = world.run(*command, server=admin)
        assert token not in ended.out + ended.err


def test_a_token_that_somebody_might_guess_is_refused(world: World, admin: str) -> None:
    weak = Path(world.directory / "weak")
    weak.write_text("hunter2")

    refused = world.run("allow", "ci", "--token-file", str(weak), server=admin)

    assert refused.code == 64
    assert "openssl rand -hex 32" in refused.err


@pytest.mark.parametrize("has_secret", [False, True])
def test_data_directory_access_recovers_from_lost_admin_tokens(
    world: World, tmp_path: Path, has_secret: bool
) -> None:
    secret = tmp_path / "secret"
    secret.write_text(generate_cluster_secret())
    config = NodeConfig(
        data_dir=str(tmp_path / "data"), secret_file=str(secret) if has_secret else ""
    )
    thread = ServerThread(ServerConfig(node=config, native_port=0, http_port=None)).start()
    address = thread.server.native_address
    try:
        unauthenticated = world.run("allow", "mallory", "--admin", server=address)
        key = unauthenticated.out.strip().removeprefix("WAYPOST=")
        if not has_secret:
            assert "'waypost secure' first" in world.run("secure", "--enforce", server=key).err
            assert world.run("secure", server=key).json["mode"] == "mixed"
        assert world.run("secure", "--enforce", server=key).code == 0
        assert world.run("allow", "ann", "--admin", server=address).code == 4
        assert "A token is not sufficient" in world.run("secure", "--back", server=key).err

        operator = ("--data-dir", str(tmp_path / "data"))
        assert world.run("revoke", "mallory", *operator).code == 0
        made = world.run("allow", "ann", "--admin", *operator)
        assert "#" in made.out  # so all of these speak TLS

        assert world.run("services", server=made.out.strip().removeprefix("WAYPOST=")).code == 0
        assert world.run("services", server=key).code == 4
        assert (tmp_path / "data" / "waypost.sock").stat().st_mode & 0o77 == 0
    finally:
        thread.stop()


def test_the_first_admin_can_be_made_by_who_reads_the_data_directory_and_the_trail_says_so(
    world: World,
) -> None:
    data = world.directory / "data"
    config = NodeConfig(data_dir=str(data), must_be_secured=True)
    thread = ServerThread(ServerConfig(node=config, native_port=0, http_port=None)).start()
    try:
        made = world.run("allow", "ann", "--admin", "--expires", "30d", "--data-dir", str(data))
        assert made.code == 0, made.err
        ann = made.out.strip().removeprefix("WAYPOST=")
        assert world.run("allow", "orders", server=ann).code == 0

        trail = map(json.loads, world.run("audit", server=ann).out.splitlines())
        lines = [each for each in trail if each["protocol"] == "native"]
        assert [(each["by"], each["did"][0]["name"]) for each in lines] == [
            ("operator", "ann"),
            ("ann", "orders"),
        ]
        assert [each["address"] for each in lines] == [f"uid {os.geteuid()}", "127.0.0.1"]
        only = world.run("audit", "--by", "ann", server=ann)
        assert only.out.count("\n") == 1
    finally:
        thread.stop()


def test_resolve_reports_a_revoked_token_instead_of_the_cached_result(
    world: World, admin: str
) -> None:
    token = world.run("allow", "db", server=admin).out.strip()
    assert world.run("register", "db", "--port", "9", "--ttl", "0", server=admin).code == 0
    assert world.run("resolve", "db", server=token).code == 0
    assert world.run("revoke", "db", server=admin).code == 0

    result = world.run("resolve", "db", server=token)

    assert (result.code, result.out) == (4, "")
    assert "token" in result.err


@pytest.mark.parametrize("ttl", ["0", "10s"])
@pytest.mark.parametrize("grant", ["--register", "--resolve"])
def test_register_without_the_grant_fails_without_retrying(
    world: World, admin: str, grant: str, ttl: str
) -> None:
    token = world.run("allow", "db", grant, "db", server=admin).out.strip()
    assert world.run("secure", "--enforce", server=admin).code == 0

    result = world.run("register", "web", "--port", "9", "--ttl", ttl, server=token)

    assert result.code == 4, result
    (line,) = result.err.splitlines()
    assert "lacks permission" in line
    assert "Tried" not in line


def test_wrapped_program_is_registered_once_the_grant_is_added(
    world: World, admin: str, open_server: str
) -> None:
    token = world.directory / "token"
    token.write_text(OWN)
    allow = ("allow", "db", "--token-file", str(token))
    assert world.run(*allow, server=admin).code == 0
    assert world.run("secure", "--enforce", server=admin).code == 0
    port = open_server.rpartition(":")[2]  # Any port that accepts connections will do.
    register = ("register", "web", "--port", port, "--json", "--", "sleep", "60")

    with world.running(*register, server=f"{OWN}@{open_server}") as wrapper:
        wrapper.wait_for_error("will be retried")
        assert world.run(*allow, "--register", "web", "--replace", server=admin).code == 0

        assert wrapper.line()["event"] == "registered"


def test_viewer_reads_the_audit_log(world: World, admin: str) -> None:
    viewer = world.run("allow", "vic", "--viewer", server=admin).out.strip()
    assert world.run("secure", "--enforce", server=admin).code == 0

    assert world.run("allow", "--list", server=viewer).code == 0
    assert world.run("revoke", "ann", server=viewer).code == 4
    # The request passes the permission check, but this node has no files to read.
    assert "has no audit log" in world.run("audit", server=viewer).err
