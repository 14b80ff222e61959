"""Run unmodified applications on three machines with agents, against a secured cluster."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.compat.consul.interop.apps import (
    lost_node,
    nomad,
    nomad_canary,
    nomad_logins,
    opentofu,
    rabbitmq,
    vault,
)
from tests.support.downloads import from_conda
from tests.support.namespaces import run_in_namespace
from tests.support.paths import ROOT
from tests.support.processes import FREE_API_PORTS, Cli

# Each test starts a dozen processes, so the tests of this module run one at a time.
pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("consul-apps"),
]
PACKAGES = {
    "consul": "consul=1.7.3",
    "nomad": "nomad=1.11.3",
    "tofu": "opentofu=1.11.5",
    "vault": "vault=2.0.1",
}


def require(monkeypatch: pytest.MonkeyPatch, *programs: str) -> None:
    """Put programs from conda-forge on ``$PATH``."""
    for program in programs:
        directory = Path(from_conda(program, PACKAGES[program])).parent
        monkeypatch.setenv("PATH", f"{os.environ['PATH']}{os.pathsep}{directory}")


def run(module: str, directory: Path, *arguments: str) -> str:
    directory.mkdir(exist_ok=True)
    result = run_in_namespace(module, *arguments, directory)
    assert result.code == 0, result.out
    return result.out


@pytest.mark.needs("agent")
def test_nomad_services_follow_checks_deployments_and_machines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    require(monkeypatch, "nomad")
    run(nomad.__name__, tmp_path)


@pytest.mark.parametrize(
    ("mode", "rounds"),
    [pytest.param("agent", 20, marks=pytest.mark.needs("agent")), ("direct", 20)],
)
def test_catalog_follows_nomad_jobs_that_log_in(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str, rounds: int
) -> None:
    require(monkeypatch, "nomad")
    run(nomad_logins.__name__, tmp_path, mode, str(rounds))


def test_nomad_script_fails_only_for_a_crash_or_a_rejection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    require(monkeypatch, "nomad")
    print(run(nomad_canary.__name__, tmp_path))


@pytest.mark.needs("agent")
def test_vault_fails_over_about_as_fast_as_with_consul(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    require(monkeypatch, "vault", "consul")
    waypost_s, consul_s = (
        float(run(vault.__name__, tmp_path / registry, registry))
        for registry in ("waypost", "consul")
    )
    print(f"Failover took {waypost_s:.1f} s with Waypost and {consul_s:.1f} s with Consul.")
    assert waypost_s <= 1.2 * consul_s


@pytest.mark.needs("agent")
def test_opentofu_shares_and_locks_its_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    require(monkeypatch, "tofu")
    run(opentofu.__name__, tmp_path)


@pytest.mark.skipif(not rabbitmq.PROGRAMS.exists(), reason="needs Debian's rabbitmq-server")
@pytest.mark.needs("agent")
def test_rabbitmq_nodes_form_one_cluster(tmp_path: Path) -> None:
    run(rabbitmq.__name__, tmp_path)


@pytest.mark.needs("agent")
def test_ttl_checks_outlast_the_failover_of_their_agent(tmp_path: Path) -> None:
    run(lost_node.__name__, tmp_path)


@pytest.mark.parametrize("grants", [each.GRANTS for each in (nomad, opentofu, rabbitmq, vault)])
def test_documented_grants_are_the_tested_ones(grants: str) -> None:
    assert f"`{grants}`" in (ROOT / "docs/compat/agent.md").read_text()


@pytest.mark.needs("agent")
def test_consul_command_makes_machines_leave(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    require(monkeypatch, "consul")
    cli = Cli(tmp_path)

    def consul(command: str, address: str, *arguments: str) -> str:
        words = ["consul", command, f"-http-addr={address}", *arguments]
        return subprocess.run(words, capture_output=True, text=True, check=True, timeout=60).stdout

    with cli.serve() as node:
        with cli.start("agent", "--name", "dead", *FREE_API_PORTS, server=node.address) as agent:
            agent.read_json()
        with cli.start("agent", "--name", "live", *FREE_API_PORTS, server=node.address) as agent:
            address = agent.read_json()["http"]
            assert {"dead", "live"} <= set(consul("members", address).split())

            consul("force-leave", address, "-prune", "dead")
            assert "Graceful leave complete" in consul("leave", address)

            assert agent.wait().code == 0
        assert {"dead", "live"}.isdisjoint(consul("members", node.http).split())
