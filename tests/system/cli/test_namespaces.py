"""Tests for ``--namespace`` and ``waypost whoami``."""

import sys
from collections.abc import Iterator

import pytest

from tests.support.nodes import secured_config, server_in_thread
from tests.support.processes import Cli
from tests.support.waiting import poll_until
from tests.support.workload_logins import KEY, RULE, jwks, signed

PERMANENT = "--host", "127.0.0.1", "--port", "1", "--ttl", "0"


@pytest.fixture
def admin(cli: Cli) -> Iterator[str]:
    """Return the connection string of an admin."""
    data = cli.directory / "data"
    with server_in_thread(secured_config(data)):
        yield cli.run("allow", "ann", "--admin", "--data-dir", str(data), "--json").json["waypost"]


def test_host_drain_is_limited_by_the_token_and_the_namespace(cli: Cli, admin: str) -> None:
    def drained_scopes(server: str) -> list[str]:
        listed = cli.run("list", "overrides", "--json", server=server).json
        return [drain["namespace"] or drain["service"] for drain in listed["hosts"]]

    host = "--host", "127.1.9.7"
    grants = "--namespace", "eu", "--register", "cart", "--operate", "cart"
    tenant = cli.run("allow", "cart", *grants, "--json", server=admin).json["waypost"]
    registered = cli.spawn("register", "cart", *host, "--port", "1", "--ttl", "0", server=tenant)
    assert registered.code == 0

    assert "may not operate all services" in cli.run("drain", *host, server=tenant).err
    assert cli.run("drain", *host, "--namespace", "eu", server=admin).code == 0
    assert cli.run("drain", *host, server=admin).code == 0
    assert drained_scopes(admin) == ["", "eu/cart", "eu"]
    assert drained_scopes(tenant) == ["eu/cart"]

    assert "may still start drained" in cli.run("drain", "--undo", *host, server=tenant).err
    assert drained_scopes(admin) == ["", "eu"]
    assert cli.run("drain", "--undo", *host, "--namespace", "eu", server=admin).code == 0
    assert drained_scopes(admin) == [""]
    assert cli.run("drain", "--undo", *host, server=admin).code == 0
    assert drained_scopes(admin) == []


def test_namespace_qualifies_names_and_filters_lists(cli: Cli, admin: str) -> None:
    created = cli.run("allow", "ratings", "--namespace", "staging", "--json", server=admin)
    rotated = cli.run("rotate", "ratings", "--json", server=admin)
    assert "/staging#" in created.json["waypost"]
    assert "/staging#" in (staging := rotated.json["waypost"])
    assert cli.spawn("register", "ratings", *PERMANENT, "--id", "s", server=staging).code == 0
    prod = "--namespace", "prod"
    assert cli.spawn("register", "ratings", *PERMANENT, "--id", "p", *prod, server=admin).code == 0
    for namespace, instance_id in ("staging", "s"), ("prod", "p"):
        for change in "split ratings 1=100", f"drain ratings {instance_id}":
            assert cli.run(*change.split(), "--namespace", namespace, server=admin).code == 0

    for command in "list services", "list splits", "list overrides", "history":
        only_prod = cli.run(*command.split(), *prod, server=admin).out
        assert ("prod/ratings" in only_prod, "staging/" in only_prod) == (True, False), command
        both = cli.run(*command.split(), "--namespace", "/", server=admin).out
        assert ("prod/ratings" in both, "staging/ratings" in both) == (True, True), command
    assert cli.run("drain", "--undo", "ratings", "p", *prod, server=admin).code == 0
    with cli.start("watch", *prod, server=admin) as watch:
        assert [each["id"] for each in watch.read_json()["instances"]] == ["p"]
    assert cli.run("resolve", "ratings", server=staging).json["service"] == "staging/ratings"
    assert "prod/ratings" in cli.run("history", "ratings", *prod, server=admin).out
    assert cli.run("resolve", "ratings", *prod, server=staging).code == 4
    assert "means 'staging/reviews'" in cli.run("resolve", "reviews", server=staging).err
    assert cli.run("resolve", "ratings", "--namespace", "", server=admin).code == 64


def test_apply_uses_the_namespace_of_the_identity(cli: Cli, admin: str) -> None:
    grants = "--namespace", "staging", "--operate", "*", "--json"
    team = cli.run("allow", "team", *grants, server=admin).json["waypost"].replace("/staging", "")
    (file := cli.directory / "services.toml").write_text("[services.ratings]")

    assert cli.run("apply", str(file), server=team).code == 0

    assert list(cli.run("export", "--json", server=team).json["services"]) == ["ratings"]
    assert list(cli.run("export", "--json", server=admin).json["services"]) == ["staging/ratings"]


def test_register_passes_the_namespace_to_its_program(cli: Cli, admin: str) -> None:
    program = "--", sys.executable, "-m", "waypost", "whoami"
    result = cli.spawn("run", "web", "--port=1", "--namespace=prod", *program, server=admin)

    assert result.json["namespace"] == "prod"


def test_whoami_shows_a_login(cli: Cli, admin: str) -> None:
    keys, file = cli.directory / "jwks", cli.directory / "jwt"
    keys.write_text(jwks(KEY))
    file.write_text(signed(sub="k8s:staging"))
    added = cli.run(
        *("trust", "add", "pods", "--issuer", RULE.issuer, "--audience", "waypost"),
        *("--subject", "k8s:{name}", "--namespace", "{name}", "--register", "*"),
        *("--jwks-file", str(keys), "--data-dir", str(cli.directory / "data")),
    )
    server = added.json["waypost"].replace("FILE", str(file))

    facts = cli.run("whoami", server=server).json

    assert (facts["identity"], facts["login"]) == ("staging@pods", "jwt")
    assert (facts["namespace"], facts["namespace_source"]) == ("staging", "identity")
    assert facts["grants"]["register"] == facts["grants"]["resolve"] == ["staging/*"]
    assert facts["expires_in_ms"] > 0
    assert "staging (from the identity)" in cli.show("whoami", server=server).out
    assert "do everything" in cli.show("whoami", server=admin).out


def test_whoami_explains_a_refusal(cli: Cli, admin: str) -> None:
    options = "--namespace", "staging", "--expires", "1ms", "--json"
    expired = cli.run("allow", "bob", *options, server=admin).json["waypost"]
    poll_until(lambda: cli.run("whoami", server=expired).code == 4)

    result = cli.run("whoami", server=expired)

    assert "'bob' has expired" in result.json["error"]["message"]
    assert (result.json["identity"], result.json["namespace"]) == (None, "staging")
    assert expired.partition("@")[0] not in result.out + result.err
    anonymous = cli.show("whoami", server=admin.partition("@")[2])
    assert (anonymous.code, "no token" in anonymous.out) == (4, True)


def test_whoami_on_an_open_registry(cli: Cli, server: str) -> None:
    assert "anonymous" in cli.show("whoami", server=server).out
