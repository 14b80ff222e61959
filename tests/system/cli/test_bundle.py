"""A bundle describes every node that responds, and contains no secret."""

import asyncio
import base64
import json
import secrets
import time
from collections import defaultdict
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

from tests.support.clusters import Cluster
from tests.support.jwts import sign
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.processes import Cli
from tests.support.secured import administer, allow, bearer, connected, connection_string_for
from tests.support.waiting import wait_until
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.health_checks import Check, NodeEntry
from waypost._base.protocol.native import commands, wire
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.problems import NodeProblem
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.etcd_client.settings import EtcdSettings
from waypost._server.features.diagnostics import bundle
from waypost._server.registry.auth.principals import Principal
from waypost._server.registry.operations.writer import write_for
from waypost._server.registry.writes.errors import unwrap
from waypost._server.runtime import problems
from waypost.model import Instance


def leaks(text: str, planted: dict[str, bytes]) -> set[str]:
    """Return the names of the secrets of which a part occurs in any usual encoding."""

    def forms(part: bytes) -> list[str]:
        encoded = base64.b64encode(part), base64.urlsafe_b64encode(part), base64.b32encode(part)
        quoted = part.decode("latin-1"), repr(part)[2:-1], str(list(part))[1:-1].replace(" ", "")
        return [part.hex(), *map(bytes.decode, encoded), *(json.dumps(q)[1:-1] for q in quoted)]

    text = "".join(text.lower().split())
    return {
        name
        for name, secret in planted.items()
        for start in range(len(secret) - 14)  # 15 bytes need no padding in Base64 or Base32.
        if any(form.lower() in text for form in forms(secret[start : start + 15]))
    }


async def plant_credentials(server: LocalServer, texts: dict[str, str], folder: Path) -> None:
    texts["token"] = token = await allow(server, "ann", admin=True)
    texts["operator"] = connection_string_for(server).partition("@")[0]
    texts["console"] = server.features.logins.begin("ann", sha256_of(token), "1").rpartition(".")[2]
    key, keys, issuer = (
        ec.generate_private_key(ec.SECP256R1()),
        folder / "jwks",
        "https://127.0.0.1:1",
    )
    keys.write_text(f'{{"keys": [{ECAlgorithm.to_jwk(key.public_key())}]}}')
    rule = TrustRule("ci", issuer, "waypost", (("sub", "job"),), Grants(), jwks_file=str(keys))
    await administer(server, "trust", rule=rule)
    claims = {"iss": issuer, "aud": "waypost", "sub": "job", "exp": time.time() + 600}
    texts["jwt"] = sign(claims, key, "ES256")
    async with connected(server) as peer:
        body = await peer.receive(wire.PIECE, peer.request(wire.LOGIN, texts["jwt"]))
    texts["login"] = wire.decode_login_token(body).token
    await server.request("/v1/kv/k", 403, headers=bearer(texts["refused token"]))


async def plant_data(server: LocalServer, texts: dict[str, str]) -> None:
    def url(name: str) -> str:
        return f"http://127.0.0.1:1/?key={texts[name]}"

    instance = Instance(
        "orders", "i", "127.0.0.1", 1, tags=(texts["tag"],), meta={"k": texts["meta"]}
    )
    check = Check(
        "c", "c", "http", url("check"), headers={"K": texts["header"]}, body=texts["body"]
    )
    plan = RolloutPlan(check_url=url("rollout check"), notify_url=url("webhook"))
    write: list[commands.Command] = [
        commands.Register(instance, health="critical", why=texts["reason"]),
        commands.PutCheck("orders", "i", "", check, "critical", texts["output"]),
        commands.PutNode(NodeEntry("m", meta={"k": texts["node meta"]})),
        commands.PutKey(texts["key"], texts["value"].encode()),
        commands.FireEvent("e", "e", texts["event"].encode()),
        commands.PutInvite(sha256_of(texts["invite"]), "", 60_000),
        commands.Apply("git", {"orders": DeclaredService(rollout=plan)}),
    ]
    admin = Principal(server.node.writes, sha256_of(texts["token"]))
    for outcome in (await write_for(server.node, admin, write)).outcomes:
        unwrap(outcome)
    form = {"dataId": "d", "group": "g", "content": texts["nacos"], "accessToken": texts["token"]}
    await server.request(
        "/nacos/v1/cs/configs", method="POST", data=form, headers=bearer(texts["token"])
    )


@pytest.mark.needs("consul", "nacos")
async def test_bundle_has_no_planted_secret(
    cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    texts, file = defaultdict[str, str](secrets.token_hex), tmp_path / "bundle"
    monkeypatch.setenv("PASSWORD", texts["environment"])
    monkeypatch.setattr("sys.orig_argv", ["waypost", texts["argument"]])
    monkeypatch.setattr(problems, "STARTING_NS", 0)
    etcd = EtcdSettings(endpoints=(), user="root", password=texts["etcd"])
    config = NodeConfig(data_dir=str(tmp_path / "data"), must_be_secured=True, etcd=etcd)
    sites = {"far": f"{texts['site']}@127.0.0.1:1#{'0' * 32}"}
    async with running_server(config, sites=sites) as server:
        node = server.node
        await plant_credentials(server, texts, tmp_path)
        await plant_data(server, texts)
        node.problems.add_permanent(NodeProblem("EtcdFailing", "error", texts["message"]))
        await wait_until(lambda: "EtcdFailing" in str(node.problems.recent(0)), "it is logged")
        secret = node.keys.present
        assert secret is not None
        planted = {name: text.encode() for name, text in texts.items()}
        planted |= {f"hash of {name}": sha256_of(text) for name, text in texts.items()}
        planted |= {"secret": secret.text.encode(), "operator key": secret.operator_key}
        for n, key in enumerate((node.keys.own_key, secret.registry_key, secret.clients_key)):
            planted[f"TLS key {n}"] = key.private_numbers().private_value.to_bytes(32)

        async def create() -> str:
            admin = connection_string_for(server, texts["token"])
            await asyncio.to_thread(cli.run, "doctor", "--bundle", str(file), server=admin)
            return file.read_text()

        text = await create()
        assert leaks(text, planted) == set()
        assert "EtcdFailing" in str(json.loads(text)["nodes"]["local"]["recent_problems"])

        # The search finds the secrets if the allow list is too wide, or in a snapshot.
        monkeypatch.setitem(bundle._PUBLIC, "settings", ("node", "sites"))
        monkeypatch.setitem(bundle._PUBLIC, "status", ("node", "problems"))
        assert leaks(await create(), planted) >= {"etcd", "site", "message"}
        snapshot = await server.request("/api/v1/snapshot", headers=bearer(texts["token"]))
        stored = leaks(base64.b64encode(snapshot.content).decode(), planted)
        assert stored >= {"value", "nacos", "header", "webhook", "hash of login", "hash of invite"}


async def test_bundle_requires_an_admin(cli: Cli, tmp_path: Path) -> None:
    file = tmp_path / "bundle"
    async with running_server(secured_config(tmp_path / "data")) as server:
        web = connection_string_for(server, await allow(server, "web", operate=("*",)))
        result = await asyncio.to_thread(cli.run, "doctor", "--bundle", str(file), server=web)

    assert "create a bundle" in result.err
    assert not file.exists()


async def test_bundle_names_the_nodes_that_are_down(cli: Cli, tmp_path: Path) -> None:
    file = tmp_path / "bundle"
    async with Cluster(tmp_path) as cluster:
        await cluster.start()
        seed = cluster.addresses["a"]
        for killed, missing in ("", []), ("bc", ["b", "c"]), ("a", [seed]):
            await cluster.kill(*killed)
            result = await asyncio.to_thread(cli.run, "doctor", "--bundle", str(file), server=seed)

            written = json.loads(file.read_text())
            assert (result.code, file.stat().st_mode & 0o777) == (0, 0o600)
            assert sorted(written["missing"]) == missing
            assert written["nodes"].keys() == cluster.up.keys()
            for part in written["nodes"].values():
                assert "Server._follow_securing" in str(part["tasks"])
                assert "write_bundle" in str(part["threads"])
                assert "waypost_revision" in part["metrics"]
