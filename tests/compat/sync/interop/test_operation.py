"""Tests for operating a sync: monitoring it, using credentials and handling errors."""

import asyncio
import json
import re
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.compat.sync.interop import servers as real
from tests.compat.sync.interop.servers import (
    Consul,
    Etcd,
    NacosApi,
    Provider,
    Waypost,
    run_sync,
    sync_of,
)
from tests.support.processes import WAYPOST
from tests.support.waiting import poll_until
from waypost._cli import exits
from waypost._compat.sync.backend import open_backend
from waypost._compat.sync.entries import BackendEntry, SyncStep, copy_of
from waypost._compat.sync.location import parse_location
from waypost._compat.sync.loop import connected
from waypost.model import Instance

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")


def output_of(*command: object) -> str:
    return subprocess.run(
        list(map(str, command)), capture_output=True, text=True, check=True
    ).stdout


def test_ready_file_exists_only_while_the_sync_works(tmp_path: Path) -> None:
    (file := tmp_path / "ready").touch()
    with Etcd(tmp_path / "etcd") as etcd, Waypost(tmp_path / "node") as node:
        etcd.register(Provider("orders", 81))
        assert run_sync(etcd, node, "diff", f"--ready-file={file}").returncode == exits.USAGE
        assert run_sync(etcd, node, f"--ready-file={file}/below").returncode == exits.USAGE
        node.kill()
        with sync_of(etcd, node, f"--ready-file={file}") as sync:
            for _ in range(2):
                poll_until(lambda: not file.exists(), sync.log)
                node.start()
                poll_until(file.exists, sync.log)
                assert node.resolve("orders") == [81]
                node.kill()


def test_mass_removal_is_held_back_and_reported(tmp_path: Path) -> None:
    with Etcd(tmp_path / "etcd") as etcd, Waypost(tmp_path / "new") as new:
        etcd.keys("put", key="settings/password", value="hidden")
        for port in range(100, 120):
            etcd.register(Provider("orders", port))
        assert len(json.loads(run_sync(etcd, new, "--dry-run").stdout)["differences"]) == 20
        assert new.resolve("orders") == []
        with sync_of(etcd, new) as sync:
            poll_until(lambda: len(new.resolve("orders")) == 20)
            etcd.keys("deleterange", key="orders/", range_end="orders0")
            poll_until(lambda: "removal of 20 copies" in sync.log(), sync.log)
            assert "settings/password" in sync.log()
            assert "hidden" not in sync.log()
        diff = run_sync(etcd, new, "diff")
        assert (diff.returncode, diff.stdout.count('"hold"')) == (5, 20)
        etcd.kill()
        assert run_sync(etcd, new, "diff").returncode == 3
        assert len(new.resolve("orders")) == 20
        assert run_sync(etcd, new, "remove").returncode == 0
        assert new.resolve("orders") == []


def test_filtered_sync_follows_consul_health(tmp_path: Path) -> None:
    with Consul(tmp_path / "old") as old, Waypost(tmp_path / "new") as new:
        old.register(Provider("orders", 81))
        old.register(Provider("other", 83))
        with sync_of(old, new, "--service", "ord*"):
            poll_until(lambda: new.resolve("orders") == [81])
            old.register(Provider("orders", 82))
            poll_until(lambda: sorted(new.resolve("orders")) == [81, 82])
            old.client.agent.service.maintenance("p81", "true")
            poll_until(lambda: len(new.instances("orders", health="draining")) == 1)
            old.client.agent.check.ttl_warn("service:p82")
            poll_until(lambda: len(new.instances("orders", health="warning")) == 1)
            assert new.resolve("other") == []


def test_restarts_stay_within_consuls_connection_limit(
    tmp_path: Path,
) -> None:
    """Consul 1.7.3 counts a disconnected client's blocking queries until they time out."""
    with Consul(tmp_path / "old") as old, Waypost(tmp_path / "new") as new:
        for number in range(120):
            old.register(Provider(f"s{number}", 1000 + number))
        for port in range(81, 85):
            with sync_of(old, new) as sync:
                poll_until(lambda: "is now in sync with" in sync.log(), sync.log)
                old.register(Provider("s0", port))
                poll_until(lambda port=port: port in new.resolve("s0"), sync.log)
                assert "unavailable" not in sync.whole_log()


@pytest.mark.needs("consul")
def test_sync_uses_the_credentials_and_grants_of_each_backend(tmp_path: Path) -> None:
    (secret := tmp_path / "secret").write_text(output_of(*WAYPOST, "cluster", "secret"))
    secret.chmod(0o600)
    old, new = (Waypost(tmp_path / name, "--secret-file", str(secret)) for name in ("old", "new"))
    old.arguments += ("--https-port", str(old.ports[1]))
    old.probe = lambda: old.request("GET", "/readyz")
    new.probe = lambda: new.request("GET", "/readyz")

    def as_admin(server: Waypost, *words: str) -> str:
        return output_of(*WAYPOST, *words, "--data-dir", server.directory / "data")

    with old, new:
        lines = []
        for server, services in ((old, "*"), (new, "orders")):
            output = as_admin(server, "allow", "sync", "--register", services, "--resolve", "*")
            lines.append(re.search(r"wpt_\w+@[\w.:#]+", output)[0])
        token = lines[0].partition("@")[0]
        for name, text in (("from", token), ("to", lines[1]), ("ca", as_admin(old, "ca"))):
            (tmp_path / name).write_text(text)
        for server, line in zip((old, new), lines, strict=True):
            server.http.headers["Authorization"] = f"Bearer {line.partition('@')[0]}"
        old.register(Provider("orders", 81))
        old.register(Provider("pay", 82))
        source = SimpleNamespace(
            url=f"consul://127.0.0.1:{old.ports[1]}?tls=true", port=0, directory=old.directory
        )
        ca = f"--from-ca={tmp_path}/ca"
        tokens = [f"--{side}-token-file={tmp_path}/{side}" for side in ("from", "to")]
        assert "CERTIFICATE_VERIFY_FAILED" in run_sync(source, new, "diff", *tokens).stderr
        assert run_sync(source, new, "diff", ca, tokens[1]).returncode == 4
        with sync_of(source, new, ca, *tokens) as sync:
            poll_until(lambda: "of pay" in sync.log(), sync.log)
            assert (new.resolve("orders"), new.resolve("pay")) == ([81], [])
            assert token not in sync.whole_log()


def test_provider_that_returns_to_nacos_is_not_removed(tmp_path: Path) -> None:
    with NacosApi(tmp_path / "old") as old, Waypost(tmp_path / "new") as new:
        new.register(provider := Provider("orders", 81))
        with sync_of(old, new, "--both-ways"):
            poll_until(lambda: old.resolve("orders") == [81])
            old.register(provider)
            new.deregister(provider)
            poll_until(lambda: new.resolve("orders") == old.resolve("orders") == [81])


@pytest.mark.parametrize(
    ("kind", "spelling", "registered_as"),
    [
        ("Etcd", "shop/orders", "orders.service.shop.ns"),
        ("Etcd", "user.rpc", "User.rpc"),
        ("GoZero", "rpc/user", "user.service.rpc.ns"),
        ("Dynamo", "Shop.Backend.Run", "shop.backend.run"),
        ("Spring", "orderService", "ORDERSERVICE"),
    ],
)
def test_moved_provider_is_copied_under_its_old_name(
    kind: str, spelling: str, registered_as: str, tmp_path: Path
) -> None:
    with getattr(real, kind)(tmp_path / "old") as old, Waypost(tmp_path / "new") as new:
        old.register(before := Provider(spelling, 81))
        with sync_of(old, new, "--both-ways"):
            new.register(Provider(registered_as, 82))
            poll_until(lambda: sorted(old.resolve(spelling)) == [81, 82])
            old.deregister(before)
            poll_until(lambda: new.resolve(registered_as) == [82])
        new.register(Provider(registered_as, 83))
        with sync_of(old, new, "--both-ways"):
            poll_until(lambda: sorted(old.resolve(spelling)) == [82, 83])


def test_consul_that_hides_instances_is_not_treated_as_empty(tmp_path: Path) -> None:
    """Consul 1.7.3 returns 200 and empty lists, and no header reveals that ACLs are on."""
    acl = 'acl{enabled=true default_policy="deny" tokens{master="root"}}'
    old = Consul(tmp_path / "old", "-hcl", acl)
    old.http.headers["X-Consul-Token"] = "root"
    old.probe = lambda: old.request("GET", "/v1/acl/token/self")
    with old, Waypost(tmp_path / "new") as new:
        rules = {"Name": "no-nodes", "Rules": 'service_prefix "" {policy="read"}'}
        old.request("PUT", "/v1/acl/policy", json=rules)
        narrow = old.request("PUT", "/v1/acl/token", json={"Policies": [{"Name": "no-nodes"}]})
        (tmp_path / "narrow").write_text(narrow["SecretID"])
        (tmp_path / "root").write_text("root")

        def diff(*tokens: str) -> int:
            options = [f"--from-token-file={tmp_path / each}" for each in tokens]
            return run_sync(old, new, "diff", *options).returncode

        poll_until(lambda: diff("root") == 0)
        assert diff() == diff("narrow") == 4


@pytest.mark.parametrize("kind", ["Etcd", "Zookeeper", "NacosApi"])
def test_unseen_original_is_not_overwritten_or_removed(kind: str, tmp_path: Path) -> None:
    copy = copy_of(BackendEntry("i", Instance("orders", "i", "192.0.2.1", 81)), "new", "")
    place = {"serviceName": "orders", "ip": "192.0.2.1", "port": 81}

    async def overwrite_and_delete() -> None:
        backend = open_backend(parse_location(old.url))
        async with connected(backend):
            stored = backend.stored(copy)
            assert stored is not None
            if kind == "Etcd":
                old.keys("put", key=stored.key, value=old.value(Provider("orders", 82)))
            elif kind == "Zookeeper":
                old.client.create(stored.key, old.node(Provider("orders", 82))[1], makepath=True)
            else:
                old.request("POST", "/nacos/v1/ns/instance", params=place | {"enabled": False})
            assert await backend.write([SyncStep("add", stored, "", copy)]) != [""]
            await backend.write([SyncStep("remove", stored, "")])

    with getattr(real, kind)(tmp_path / "old") as old:
        asyncio.run(overwrite_and_delete())
        if kind == "NacosApi":
            assert old.request("GET", "/nacos/v1/ns/instance", params=place)["metadata"] == {}
        else:
            assert old.resolve("orders") == [82]


@pytest.mark.needs("consul")
def test_diff_reports_a_missing_dubbo_mapping(tmp_path: Path) -> None:
    def publish(interface: str) -> None:
        new.request("PUT", f"/v1/kv/nacos/public/mapping/{interface}", content="other,Shop")

    with real.Zookeeper(tmp_path / "old") as old, Waypost(tmp_path / "new") as new:
        payload = {"metadata": {"dubbo.metadata.revision": "1"}}
        fields = {"address": "192.0.2.1", "port": 81, "payload": payload}
        old.client.create("/services/Shop/a", json.dumps(fields).encode(), makepath=True)
        for interface in ("acme.Cart", "acme.Users"):
            old.client.create(f"/dubbo/mapping/{interface}", b"Shop", makepath=True)
        with sync_of(old, new):
            poll_until(lambda: new.resolve("shop") == [81])
        publish("acme.Cart")
        diff = run_sync(old, new, "diff")
        assert diff.returncode == 5
        assert "no service mapping to it from acme.Users." in diff.stdout
        publish("acme.Users")
        assert run_sync(old, new, "diff").returncode == 0
