"""Tests for the ``waypost key`` commands, on a secured node."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

import waypost
from tests.support.nodes import secured_config, server_in_thread
from tests.support.processes import WAYPOST, Cli, Result
from tests.support.waiting import TIMEOUT_S
from tests.system.cli.secured_site import Site
from waypost._base.protocol.native.commands import PutKey
from waypost._base.protocol.versions import V3
from waypost.model._limits import VALUE_BYTES_MAX

IDENTITIES = """
[identities.shop]
keys = ["shop/"]
[identities.reader]
keys_read = ["shop/"]
"""
SECRET = "hunter2"


@pytest.fixture
def site(cli: Cli) -> Iterator[Site]:
    with server_in_thread(secured_config(cli.directory / "data")) as thread:
        site = Site(cli, thread.server)
        site.apply(IDENTITIES)
        yield site


@pytest.fixture
def shop(site: Site) -> str:
    """Return the connection string of an identity that may use the keys under shop/."""
    login: str = site.run("rotate", "shop", "--json").json["waypost"]
    return login


def key(site: Site, *arguments: str, by: str = "shop") -> Result:
    return site.run("key", *arguments, by=by)


def test_get_prints_only_the_value_with_a_newline_on_a_terminal(cli: Cli, shop: str) -> None:
    assert cli.run("key", "put", "shop/limit", "20é", server=shop).json["bytes"] == 4

    assert cli.run("key", "get", "shop/limit", server=shop) == (0, "20é", "")
    assert cli.show("key", "get", "shop/limit", server=shop) == (0, "20é\n", "")


def test_any_bytes_pass_through_pipes(cli: Cli, shop: str) -> None:
    value = bytes(range(256)) + b"\r\n\x1b[31m\n"
    env = cli.env_for(shop)

    subprocess.run([*WAYPOST, "key", "put", "shop/a", "-"], input=value, env=env, check=True)

    assert subprocess.check_output([*WAYPOST, "key", "get", "shop/a"], env=env) == value


def test_newline_from_echo_is_stored_with_a_warning(cli: Cli, shop: str) -> None:
    put = [*WAYPOST, "key", "put", "shop/a", "-"]

    done = subprocess.run(
        put, input=b"on\n", env=cli.env_for(shop), capture_output=True, check=True
    )

    assert b"ends with a newline" in done.stderr
    assert json.loads(done.stdout)["bytes"] == 3


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has only Unicode arguments.")
def test_argument_that_is_not_utf8_is_stored_unchanged(site: Site) -> None:
    assert key(site, "put", "shop/a", os.fsdecode(b"\xff")).code == 0

    shown = key(site, "get", "shop/a", "--json").json
    assert (shown["value"], shown["base64"]) == (None, "/w==")


def test_long_input_is_refused_before_its_end(cli: Cli) -> None:
    reader, writer = os.pipe()
    with (
        cli.start("key", "put", "shop/a", "-", stdin=reader) as put,
        os.fdopen(writer, "wb") as pipe,
    ):
        os.close(reader)
        pipe.write(b"x" * (VALUE_BYTES_MAX + 1))
        pipe.flush()
        refused = put.wait()

    assert refused.code == 64
    assert f"exceeds the limit of {VALUE_BYTES_MAX} bytes" in refused.err


@pytest.mark.parametrize(
    ("words", "fix"),
    [
        (["-5"], "put -- before the name"),
        ([f"--{SECRET}"], "put -- before the name"),
        (["my", SECRET], "Put it in quotes."),
    ],
)
def test_usage_error_does_not_show_the_value(cli: Cli, words: list[str], fix: str) -> None:
    refused = cli.run("key", "put", "shop/a", *words)

    assert refused.code == 64
    assert fix in refused.err
    assert SECRET not in refused.err


def test_value_may_start_with_a_dash_after_two_dashes(site: Site) -> None:
    assert key(site, "put", "--", "shop/offset", "-5").code == 0
    assert key(site, "get", "shop/offset").out == "-5"


@pytest.mark.parametrize("verb", ["get", "delete"])
def test_missing_key_is_an_error(site: Site, verb: str) -> None:
    missing = key(site, verb, "shop/none")

    assert (missing.code, missing.out) == (1, "")
    assert "does not exist" in missing.err
    assert key(site, verb, "shop/none", "--json").error["code"] == "unknown_key"


def test_write_needs_the_revision_that_it_names(site: Site) -> None:
    assert key(site, "put", "shop/a", "1", "--revision", "0").code == 0
    first = str(key(site, "get", "shop/a", "--json").json["revision"])
    assert key(site, "put", "shop/a", "2", "--revision", first).code == 0

    assert key(site, "put", "shop/a", "3", "--revision", first).code == 4
    assert key(site, "delete", "shop/a", "--revision", first).code == 4
    assert key(site, "get", "shop/a").out == "2"

    assert key(site, "delete", "shop/a").json == {"name": "shop/a", "deleted": True}
    assert key(site, "get", "shop/a").code == 1


def test_refused_write_changes_nothing_and_hides_the_value(site: Site) -> None:
    key(site, "put", "shop/a", "1")

    refused = key(site, "put", "shop/a", SECRET, by="reader")

    assert refused.code == 4
    assert SECRET not in refused.err
    assert key(site, "delete", "shop/a", by="reader").code == 4
    assert key(site, "get", "shop/a", by="reader").out == "1"


def test_each_environment_has_its_own_keys(site: Site) -> None:
    application = 'source = "app"\n[workers.mail]\ncommand = "a"\nkeys = ["shop/"]'
    site.apply(application, file="app")
    site.apply(application, "--namespace", "staging", file="app")

    assert key(site, "put", "shop/a", "production", by="mail").code == 0
    assert key(site, "get", "shop/a", by="staging.mail").code == 1
    assert key(site, "get", "shop/a", "--namespace", "/", by="staging.mail").code == 4

    assert key(site, "put", "shop/a", "staging", by="staging.mail").code == 0
    assert key(site, "get", "shop/a", by="mail").out == "production"
    assert key(site, "get", "shop/a", "--namespace", "staging", by="mail").code == 4
    assert key(site, "get", "shop/a", "--namespace", "staging", by="").out == "staging"


def test_staging_program_has_its_own_keys_in_an_open_registry(cli: Cli, server: str) -> None:
    file = cli.directory / "services.toml"
    command = json.dumps([*WAYPOST, "key", "put", "shop/a", "staging"])
    file.write_text(f'[jobs.seed]\ncommand = {command}\nkeys = ["shop/"]')

    job = cli.spawn("run", "--file", str(file), "--namespace", "staging", "seed", server=server)

    assert job.code == 0, job.err
    assert cli.run("key", "get", "shop/a", server=server).code == 1
    assert cli.run("key", "get", "shop/a", "--namespace", "staging", server=server).out == "staging"


@pytest.mark.parametrize(
    "arguments", [("get", "shop/a"), ("put", "shop/a", "1"), ("delete", "shop/a")]
)
def test_old_cluster_version_names_the_upgrade(site: Site, arguments: tuple[str, ...]) -> None:
    site.server.node.catalog.version = V3

    refused = key(site, *arguments)

    assert refused.code == 4
    assert "'waypost cluster upgrade'" in refused.err


# Watches


def test_watch_prints_the_keys_and_then_each_change(cli: Cli, shop: str) -> None:
    cli.run("key", "put", "shop/a", "1", server=shop)

    with cli.start("key", "watch", "shop/", server=shop) as watch:
        first = watch.read_json()
        assert (first["event"], first["name"], first["value"]) == ("put", "shop/a", "1")

        cli.run("key", "put", "shop/b", "2", server=shop)
        assert watch.read_json()["value"] == "2"

        cli.run("key", "delete", "shop/a", server=shop)
        assert watch.read_json() == {"event": "delete", "name": "shop/a"}


def test_watch_ends_if_it_is_refused(site: Site, shop: str) -> None:
    assert site.cli.spawn("key", "watch", "bank/", server=shop).code == 4

    site.server.node.catalog.version = V3
    assert "'waypost cluster upgrade'" in site.cli.spawn("key", "watch", "shop/", server=shop).err


# Lists


def test_list_shows_readable_keys_and_locks_without_values(site: Site, shop: str) -> None:
    key(site, "put", "bank/a", "1", by="")
    site.cli.run("key", "put", "shop/password", SECRET, server=shop)
    revision = key(site, "get", "shop/password", "--json", by="").json["revision"]

    with (
        waypost.connect(shop, cache_dir=None, timeout=TIMEOUT_S) as registry,
        registry.lock("shop/report"),
    ):
        listed = site.cli.run("key", "list", server=shop)
        shown = site.cli.show("key", "list", server=shop)

    password, report = listed.json["keys"]
    assert password == {
        "name": "shop/password",
        "bytes": len(SECRET),
        "revision": revision,
        "is_locked": False,
        "holder": None,
    }
    assert (report["name"], report["bytes"], report["revision"]) == ("shop/report", None, 0)
    assert report["holder"]["identity"] == "shop"
    assert f" on {report['holder']['machine']}" in shown.out
    assert SECRET not in listed.out + shown.out


def test_list_has_only_its_prefix_and_namespace(site: Site) -> None:
    for name in "shop/a", "shop/b":
        key(site, "put", name, "1")

    assert len(key(site, "list", "shop/a").json["keys"]) == 1
    assert key(site, "list", "--namespace", "staging", by="").json["keys"] == []


def test_list_escapes_a_name_from_another_api(cli: Cli) -> None:
    with server_in_thread(http_port=None) as thread:
        put = PutKey("/shop/\x1b]0;title\x07", b"")
        thread.submit(thread.server.registry.write_as_node([put])).result()

        shown = cli.show("key", "list", server=thread.server.native_address)

    assert "title" in shown.out
    assert "\x1b" not in shown.out


def test_list_needs_cluster_version_4(site: Site) -> None:
    site.server.node.catalog.version = V3

    assert "'waypost cluster upgrade'" in key(site, "list").err
