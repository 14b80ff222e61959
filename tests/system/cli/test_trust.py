"""Tests for ``waypost trust``."""

import httpx2
import pytest

from tests.support.nodes import secured_config, server_in_thread
from tests.support.processes import Cli
from tests.support.secured import bearer
from tests.support.workload_logins import KEY, RULE, jwks, signed


@pytest.mark.needs("consul")
def test_commands_report_the_instances_that_they_end(cli: Cli) -> None:
    data, keys = cli.directory / "data", cli.directory / "jwks"
    keys.write_text(jwks(KEY))
    node = "--data-dir", str(data)
    add = (
        *("trust", "add", "prod", *node, "--issuer", RULE.issuer, "--audience", "waypost"),
        *("--claim", "/app/name={name}", "--lowercase-name", "--register", "{name}"),
        *("--jwks-file", str(keys)),
    )
    with server_in_thread(secured_config(data)) as thread:
        assert cli.run(*add).code == 0
        url = f"http://{thread.server.addresses['http']}/v1/"
        with httpx2.Client(base_url=url, timeout=30, verify=False) as http:
            for name in "Orders", "Pay":
                login = {"BearerToken": signed(sub=f"shop:{name}", app={"name": name})}
                token = bearer(http.post("acl/login", json=login).json()["SecretID"])
                body = {"Name": name}
                http.put("agent/service/register", json=body, headers=token).raise_for_status()

        narrower = *add, "--subject", "shop:Orders"
        assert "--replace" in cli.run(*narrower).err
        assert cli.run(*narrower, "--replace", "--anyway").json["ended"]["instances"] == 1
        assert "sub=shop:Orders" in cli.show("list", "trust-rules", *node).out
        assert cli.run("list", "trust-rules", *node).json["rules"][0]["leeway_ms"] == 60_000
        removed = cli.show("trust", "remove", "prod", *node)

    assert "1 identity, 1 token, 1 instance and 0 lock sessions" in removed.out


def test_replace_drops_a_namespace_only_on_request(cli: Cli) -> None:
    data, keys = cli.directory / "data", cli.directory / "jwks"
    keys.write_text(jwks(KEY))
    add = (
        *("trust", "add", "ci", "--data-dir", str(data), "--replace", "--issuer", RULE.issuer),
        *("--audience", "waypost", "--subject", "{name}", "--jwks-file", str(keys)),
    )
    with server_in_thread(secured_config(data)):
        # The Helm chart relies on the last option taking precedence.
        assert cli.run(*add, "--namespace=/", "--namespace=staging").code == 0

        refused = cli.run(*add)

        assert (refused.code, "--namespace staging" in refused.err) == (4, True)
        assert cli.run(*add, "--namespace=/").json["event"] == "trusted"
