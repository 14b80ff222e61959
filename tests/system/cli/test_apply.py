"""Tests for ``waypost apply``, ``diff`` and ``export`` on a secured node."""

import json
from collections.abc import Iterator

import httpx2
import pytest

from tests.support.configurations import record_writes
from tests.support.nodes import secured_config, server_in_thread
from tests.support.ports import free_port
from tests.support.processes import Cli
from tests.support.secured import bearer, connection_string_for
from tests.support.workload_logins import KEY, RULE, jwks, signed
from tests.system.cli.secured_site import Site
from waypost._base.protocol.versions import V3
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.restore import restore
from waypost._server.transport.allowed_addresses import ANYWHERE

ORDERS = """
[services.orders]
min_instances = 2
rollout = { steps = [1, 10, 50, 100], hold = "5m", automatic = true }
"""
NOTHING = "[services]"
TEAMS = """
[identities.shop]
operate = ["orders", "cart"]
[identities.rival]
operate = ["orders", "ads"]
[identities.reviewer]
viewer = true
"""


@pytest.fixture
def site(cli: Cli) -> Iterator[Site]:
    with server_in_thread(secured_config(cli.directory / "data")) as thread:
        yield Site(cli, thread.server)


@pytest.mark.parametrize("action", ["diff", "apply"])
def test_required_evidence_without_a_reporting_caller_gets_a_warning(
    site: Site, action: str
) -> None:
    strict = ORDERS.replace("automatic", "require_evidence")

    assert not site.send(action, ORDERS).err
    assert "require_evidence rejects every new version" in site.send(action, strict).err


def test_diff_predicts_apply_and_a_second_run_writes_nothing(site: Site) -> None:
    writes = record_writes(site.server)
    site.apply(ORDERS)
    changed = ORDERS.replace("5m", "90s") + "[services.cart]\nmin_instances = 2"

    shown = site.send("diff", changed)
    assert (shown.code, shown.out.splitlines()[:-1]) == (
        5,
        [
            "~ [services.orders]",
            '-     rollout.hold = "5m"',
            '+     rollout.hold = "1m30s"',
            "+ [services.cart]",
            "+     min_instances = 2",
        ],
    )
    assert site.send("diff", changed, "--json").json == site.apply(changed, "--json").json
    assert site.send("diff", changed).code == 0
    assert site.apply(changed, "--prune").out.startswith("No changes.")
    assert len(writes) == 2


def test_only_an_operator_sets_call_settings(site: Site) -> None:
    site.apply(TEAMS + '[identities.orders]\nregister = ["orders"]\nresolve = ["*"]', file="teams")
    text = '[services.orders.calls]\nserver_name = "a.invalid"'

    assert "waypost allow orders --add --operate" in site.send("apply", text, by="orders").err
    assert site.names() == []
    site.apply(text, by="shop")


def test_call_settings_are_described_and_recorded(site: Site) -> None:
    site.apply('[services.orders.calls]\nwait = "0s"')
    site.apply('[services.orders]\nmin_instances = 2\ncalls.wait = "0s"')
    assert site.run("describe", "orders").json["declared"]["calls"] == {"wait_ms": 0}
    shown = site.cli.show("describe", "orders", server=connection_string_for(site.server))
    assert shown.out.count('wait = "0s"') == 2  # The history has it too.
    site.apply(NOTHING, "--prune")

    assert '"calls":{"wait_ms":0}' in site.run("audit").out
    changes = site.run("describe", "orders").json["history"]
    assert [(each["by"], each["calls"]) for each in changes] == [
        ("operator", {"wait_ms": 0}),
        ("operator", {}),
    ]


def test_prune_removes_only_the_entries_of_its_source_and_namespace(site: Site) -> None:
    site.apply("[services.other]", file="b")
    for namespace in "staging", "production":
        site.apply(
            '[services.orders]\n[services.cart]\n[services."/dns"]', "--namespace", namespace
        )

    stale = site.send("diff", "[services.orders]", "--namespace", "production")
    assert (stale.code, stale.out[:30]) == (0, '? [services."production/cart"]')
    site.apply("[services.orders]", "--namespace", "production")
    assert "production/cart" in site.names()
    site.apply("[services.orders]", "--namespace", "production", "--prune")

    assert site.names() == ["dns", "other", "production/orders", "staging/cart", "staging/orders"]
    assert site.names() == list(site.run("export", "--json").json["services"])
    selected = site.run("export", "--namespace", "staging", "--json").json
    assert selected["services"] == {"/dns": {}, "cart": {}, "orders": {}}


def test_deleted_identity_is_reported_in_another_namespace(site: Site) -> None:
    site.apply("[identities.leaver]")

    elsewhere = site.apply(NOTHING, "--namespace", "staging", "--prune")

    assert elsewhere.out.startswith("? [identities.leaver]")
    assert "only with --namespace /" in elsewhere.out
    assert site.apply(NOTHING, "--namespace", "/", "--prune").out.startswith(
        "- [identities.leaver]"
    )


def test_identity_applies_in_its_default_namespace(site: Site) -> None:
    site.apply('[identities.ci]\nnamespace = "staging"\noperate = ["*"]', file="admin")
    token = site.run("rotate", "ci", "--token-only").out.strip()
    (file := site.cli.directory / "a.toml").write_text(ORDERS)

    site.cli.run("apply", str(file), server=connection_string_for(site.server, token))

    assert (site.names(), site.names(by="ci")) == (["staging/orders"], ["orders"])
    assert site.send("apply", ORDERS, "--namespace", "production", by="ci").code == 4


def test_invalid_file_is_reported_without_a_registry(cli: Cli) -> None:
    (file := cli.directory / "a.toml").write_text("[services.orders]\nminimum = 2")

    failed = cli.run("diff", str(file), server=f"127.0.0.1:{free_port()}")

    assert (failed.code, "a.toml: services.orders.minimum: " in failed.err) == (64, True)


def test_team_applies_and_sees_only_its_own_services(site: Site) -> None:
    site.apply(TEAMS + "[services.billing]", file="admin")
    site.apply(ORDERS, by="shop")

    for foreign in "[services.billing]", "[identities.shop]\nadmin = true":
        for action in "diff", "apply":
            denied = site.send(action, f"[services.cart]\n{foreign}", by="shop")
            assert denied.code == 4
            assert f"a.toml: {foreign[1:].partition(']')[0]}: " in denied.err
    assert (site.names(by="shop"), site.names("identities", by="shop")) == (["orders"], [])
    assert site.send("diff", "[services.orders]", by="reviewer").code == 5
    assert site.send("apply", "[services.orders]", by="reviewer").code == 4


def test_only_an_admin_takes_over_the_entry_of_a_team(site: Site) -> None:
    site.apply(TEAMS, file="admin")
    site.apply(ORDERS + "[services.cart]", by="shop")

    site.apply(ORDERS, by="rival")
    pruned = site.apply("[services.ads]", "--prune", by="rival")
    assert "only shop or an admin can prune it" in pruned.out
    assert "cart" not in pruned.out
    assert (
        "belongs to the identity 'shop'" in site.send("apply", "[services.orders]", by="rival").err
    )
    assert site.names() == ["ads", "cart", "orders"]

    for file in "ab":
        denied = site.send("apply", ORDERS, "--take-over", "--anyway", by="rival", file=file)
        assert (denied.code, "hand it over" in denied.err) == (4, True)
    site.apply(ORDERS, "--take-over")
    site.apply(NOTHING, "--prune", by="shop")
    assert site.names() == ["ads", "orders"]
    lines = map(json.loads, site.run("audit").out.splitlines())
    assert ("take-entry", "services.orders") in [
        (did["what"], did.get("entry")) for line in lines for did in line["did"]
    ]


def test_team_takes_an_offered_entry_and_renames_its_source(site: Site) -> None:
    site.apply(TEAMS + ORDERS, file="admin")
    assert site.send("apply", ORDERS, "--take-over", by="shop").code == 4

    site.apply('source = "for shop"' + ORDERS, "--take-over")

    assert site.send("apply", ORDERS, "--take-over", by="rival").code == 4
    for file in "old", "new":
        assert "1 taken over" in site.apply(ORDERS, "--take-over", by="shop", file=file).out


def test_pipeline_applies_programs_unless_their_grants_change(site: Site) -> None:
    web = 'source = "for pipeline"\n[services.web.run]\ncommand = "./secret"\ncalls = ["db"]\n'
    site.run("allow", "pipeline", "--operate", "*")
    site.apply(web)

    site.apply(web + "[services.db]", "--take-over", "--prune", by="pipeline")
    refused = site.send("apply", web.replace('"db"', '"db", "ads"'), by="pipeline")

    assert (refused.code, "Only an admin" in refused.err) == (4, True)
    assert "a.toml: services.web.run" in refused.err
    site.apply(web.replace('"db"', '"db", "ads"'))
    site.apply(web.replace('"db"', '"db", "ads"'), "--prune", by="pipeline")
    assert (site.names(), "web" in site.names("identities")) == (["web"], True)
    assert "secret" not in site.run("export").out
    without_web = 'source = "for pipeline"\n[services]'
    assert "Let an admin prune" in site.apply(without_web, "--prune", by="pipeline").err


def test_program_replaces_an_identity_from_allow_only_on_request(site: Site) -> None:
    site.run("allow", "backup", "--viewer")

    refused = site.send("apply", '[jobs.backup]\ncommand = "true"')

    assert (refused.code, "jobs.backup: The identity exists" in refused.err) == (4, True)
    site.apply('[jobs.backup]\ncommand = "true"', "--take-over")
    assert "viewer" not in site.run("export").out


def test_allow_warns_that_a_file_will_undo_the_change(site: Site) -> None:
    site.apply('source = "shop"\n[jobs.backup]\ncommand = "true"')
    site.run("allow", "other")

    assert "source 'shop' declare" in site.run("allow", "backup", "--add", "--calls", "db").err
    assert site.run("allow", "other", "--add", "--calls", "db").err == ""


def test_tokens_survive_a_change_and_end_with_the_entry(site: Site) -> None:
    assert "waypost rotate shop" in site.apply(TEAMS).err
    assert site.names(by="shop") == []

    site.apply(TEAMS.replace('"cart"', '"ads"') + "[services.ads]")
    assert site.names(by="shop") == ["ads"]
    site.apply(NOTHING, "--prune")
    assert "The token is unknown" in site.run("export", by="shop").err


def test_declared_identity_without_a_token_is_not_listed_as_expired(site: Site) -> None:
    site.apply("[identities.shop]")

    listed = site.cli.show("list", "identities", server=connection_string_for(site.server)).out

    assert ("no token" in listed, "expired" in listed) == (True, False)


def test_identity_from_allow_is_pruned_only_after_it_was_taken_over(site: Site) -> None:
    site.run("allow", "orders")
    exported = site.run("export").out

    site.apply(exported)
    site.apply(NOTHING, "--prune")
    assert site.names("identities") == ["orders"]
    site.apply(exported, "--take-over")
    site.run("revoke", "orders")
    site.run("allow", "orders")
    site.apply(NOTHING, "--prune")
    assert site.names("identities") == ["orders"]
    site.apply(exported, "--take-over")
    site.apply(NOTHING, "--prune")
    assert site.names("identities") == []


def test_last_admin_is_kept_and_nothing_else_changes(site: Site) -> None:
    site.apply("[identities.ann]\nadmin = true\n[identities.bob]")
    site.names(by="ann")

    # The new admin would have no token.
    for text in "[identities.ann]\n", "[identities.bob]\nadmin = true\n":
        refused = site.send("apply", text + ORDERS, "--prune")
        assert (refused.code, "'ann' is the only admin" in refused.err) == (4, True)
    assert site.names() == []
    site.names(by="bob")
    site.apply("[identities.bob]\nadmin = true", "--prune")


@pytest.mark.needs("consul")
def test_changed_trust_rule_ends_only_the_logins_that_it_refuses(site: Site) -> None:
    (keys := site.cli.directory / "jwks").write_text(jwks(KEY))
    rule = (
        f'[trust.prod]\nissuer = "{RULE.issuer}"\naudience = "waypost"\njwks_file = "{keys}"\n'
        'register = ["{name}"]\nclaims.app = "{name}"\n'
    )
    site.apply(rule)
    url = f"http://{site.server.addresses['http']}/v1/"
    with httpx2.Client(base_url=url, timeout=30, verify=False) as http:
        for name in "orders", "pay":
            login = {"BearerToken": signed(sub=f"shop:{name}", app=name)}
            token = bearer(http.post("acl/login", json=login).json()["SecretID"])
            http.put(
                "agent/service/register", json={"Name": name}, headers=token
            ).raise_for_status()

    site.apply(rule + 'claims.sub = "shop:orders"', "--anyway")
    assert site.server.node.catalog.service_names() == ["orders"]
    assert "cut off" in site.send("apply", NOTHING, "--prune").err
    site.apply(NOTHING, "--prune", "--anyway")
    assert site.server.node.catalog.service_names() == []


def test_restore_without_trust_rules_leaves_nothing_to_prune(site: Site) -> None:
    site.apply('[trust.a]\nissuer = "a"\naudience = "a"\nclaims.sub = "*"\njwks_file = "/k"')
    backup, data = site.cli.directory / "backup", site.cli.directory / "restored"
    site.run("snapshot", "save", str(backup))
    restore(backup, data, name="r", revoke_all=True)

    with server_in_thread(NodeConfig(name="r", data_dir=str(data))) as thread:
        assert Site(site.cli, thread.server).apply(NOTHING, "--prune").out.startswith("No changes.")


def test_secret_url_stays_out_of_all_output(site: Site) -> None:
    text = '[services.orders]\nrollout.notify_url_env = "HOOK_URL"\n'
    assert site.send("diff", text).code == 5
    assert "a.toml: services.orders: The variable $HOOK_URL" in site.send("apply", text).err
    site.cli.env["HOOK_URL"] = "http://169.254.169.254/hunter2"
    results = [site.send("apply", text)]
    assert "may not connect" in results[0].err

    for version in "12":
        site.cli.env["HOOK_URL"] = url = f"http://127.0.0.1:1/hunter2?v={version}"
        results += [site.send("diff", text, "--json"), site.apply(text)]
    assert "environment variable has changed" in results[-1].out
    del site.cli.env["HOOK_URL"]
    results += [site.apply(text + "min_instances = 3"), site.run("audit"), site.run("export")]

    assert site.send("diff", results[-1].out).code == 0
    assert "hunter2" not in repr(results)
    described = site.run("describe", "orders").json["declared"]
    shown = described["rollout"]["notify_url"], described["variables"], described["origin"]
    assert shown == ("", {}, "")
    stored = site.server.node.catalog.declarations.services["orders"]
    assert stored.rollout is not None
    assert (stored.rollout.notify_url, bool(stored.origin)) == (url, True)


def test_webhook_has_the_rights_of_the_identity_that_set_its_url(site: Site) -> None:
    site.apply(TEAMS, file="admin")
    text = '[services.orders]\nrollout.check_url = "http://127.0.0.1:1/a"\n'
    origins = list[str]()

    for by, changed in (
        ("shop", text),
        ("", text + "min_instances = 2"),
        ("", text.replace("/a", "/b")),
        ("shop", text.replace("/a", "/b") + "min_instances = 3"),
        ("shop", text),
    ):
        site.apply(changed, by=by)
        origins.append(site.server.node.catalog.declarations.of("orders").origin)

    assert origins == ["", "", ANYWHERE, ANYWHERE, ""]


def test_named_source_is_the_same_at_every_path(site: Site) -> None:
    site.apply('source = "shop"\n[services.a]\n[services.b]', file="laptop")
    exported = site.run("export").out
    site.apply('source = "ads"\n[services.c]', "--prune", file="laptop")
    assert site.send("diff", site.run("export").out, "--prune").code == 0

    site.apply(exported.replace("[services.b]", "min_instances = 2"), "--prune", file="ci")

    assert site.names() == ["a", "c"]


def test_prune_refuses_a_file_without_entries(site: Site) -> None:
    (directory := site.cli.directory / "files").mkdir()
    for name in "ab":
        (directory / f"{name}.toml").write_text(f'source = "shop"\n[services.{name}]')
    site.run("apply", str(directory))

    for text in "", 'source = "shop"':
        (file := directory / "b.toml").write_text(text)
        for action, path in ("diff", directory), ("apply", directory), ("apply", file):
            refused = site.run(action, str(path), "--prune", "--anyway")
            assert (refused.code, "b.toml declares no entries" in refused.err) == (64, True)
    assert site.names() == ["a", "b"]


MAIL = 'source = "shop"\n[workers.mail]\ncommand = "a"\n'


def test_keys_of_a_program_are_shown_granted_and_taken_away(site: Site) -> None:
    site.apply(MAIL)
    with_keys = MAIL + 'keys = ["shop/"]\nkeys_read = ["flags/"]'

    assert site.send("diff", with_keys).out.splitlines()[:-1] == [
        "~ [identities.mail]",
        '+     keys = ["shop/*"]',
        '+     keys_read = ["flags/*"]',
    ]

    site.apply(with_keys)
    assert 'keys = ["shop/*"]' in site.run("export").out

    site.apply(MAIL)
    assert "keys" not in site.run("export").out


def test_only_an_admin_grants_keys_to_a_program(site: Site) -> None:
    site.apply('[identities.ci]\noperate = ["*"]\nkeys = ["shop/"]', file="teams")

    refused = site.send("apply", MAIL + 'keys = ["shop/"]', by="ci")

    assert refused.code == 4
    assert "add or change this entry. Only an admin may" in refused.err


@pytest.mark.parametrize("action", ["diff", "apply"])
def test_keys_of_a_program_need_cluster_version_4(site: Site, action: str) -> None:
    site.server.node.catalog.version = V3

    refused = site.send(action, MAIL + 'keys = ["shop/"]')

    assert refused.code == 4
    assert "then run 'waypost cluster upgrade'" in refused.err
    assert site.names("workers") == []
