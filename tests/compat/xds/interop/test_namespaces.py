"""Real gRPC clients, Envoy and dig reach the same name in two environments."""

import contextlib
import subprocess
from pathlib import Path

import pytest

from tests.support.clients.xds.programs import Caller, Envoy, js_client, python_client
from tests.support.clients.xds.providers import Provider
from tests.support.clients.xds.secured_cluster import SecuredCluster
from tests.support.waiting import TIMEOUT_S, poll_until

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")


def expect(caller: Caller, name: str, others: set[str]) -> None:
    def is_reached() -> bool:
        counts = caller.call(5)
        assert others.isdisjoint(counts), counts
        return set(counts) == {name}

    poll_until(is_reached, caller.log)


def dig(address: str, name: str) -> str:
    host, _, port = address.rpartition(":")
    command = ["dig", f"@{host}", "-p", port, f"+time={TIMEOUT_S:.0f}", f"{name}.service.consul"]
    return subprocess.run([*command, "SRV"], capture_output=True, text=True, check=True).stdout


@pytest.mark.needs("agent")
def test_same_name_leads_to_the_environment_of_each_client(tmp_path: Path) -> None:
    with SecuredCluster(tmp_path, "--dns-port", "0") as cluster:
        providers = {name: Provider(name) for name in ("staging", "prod", "moved")}
        for provider in providers.values():
            cluster.callback(provider.stop)

        def register(namespace: str, provider: Provider) -> None:
            cluster.register(f"{namespace}/rpc", "a", provider.grpc_port)
            cluster.register(f"{namespace}/web", "a", provider.http_port)

        register("staging", providers["staging"])
        register("prod", providers["prod"])
        agent = cluster.start_agent("machine", cluster.shop, namespace="staging")
        xds = [agent["xds"]]
        token = cluster.allow("edge", "--namespace", "prod").partition("@")[0]
        selecting = js_client(tmp_path / "selecting", xds, "xds:///rpc")
        selecting.write_bootstrap("--server", *xds, "--namespace", "prod")
        in_staging: list[Caller] = [
            python_client(tmp_path / "grpcio", xds, "xds:///rpc"),
            Envoy(tmp_path / "short", xds, "web", "GRPC"),
            Envoy(tmp_path / "full", xds, "web.service.staging.ns", "DELTA_GRPC"),
        ]
        in_prod: list[Caller] = [
            selecting,
            Envoy(tmp_path / "token", cluster.xds_tls, "web", "GRPC", ca=cluster.ca, token=token),
            Envoy(tmp_path / "cluster", xds, "web", "DELTA_GRPC", cluster="namespace:prod"),
        ]

        assert f" {providers['staging'].http_port} " in dig(agent["dns"], "web")
        assert "status: REFUSED" in dig(agent["dns"], "web.service.prod.ns")
        with contextlib.ExitStack() as running:
            for caller in (*in_staging, *in_prod):
                running.enter_context(caller)
            for caller in in_staging:
                expect(caller, "staging", {"prod"})
            register("staging", providers["moved"])
            for caller in in_staging:
                expect(caller, "moved", {"prod"})
            for caller in in_prod:
                expect(caller, "prod", {"staging", "moved"})
