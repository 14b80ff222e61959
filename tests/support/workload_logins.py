"""A trust rule, the JWTs of its issuer, and logins with them."""

import json
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm
from msgspec.structs import replace

from tests.support.jwts import sign
from tests.support.nodes import LocalServer, running_server
from tests.support.secured import administer, connected, connection_string_for
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.admin_wire import Ended
from waypost._server.app import Server
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.pki.cluster_secret import generate_cluster_secret

KEY, OTHER_KEY = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
RULE = TrustRule(
    "prod", "https://127.0.0.1:1", "waypost", (("sub", "shop:{name}"),), Grants(("{name}",), ("*",))
)


def signed(key: Any = KEY, algorithm: str = "ES256", **changes: Any) -> str:
    claims = {"iss": RULE.issuer, "aud": "waypost", "sub": "shop:orders", "exp": time.time() + 600}
    return sign({k: v for k, v in (claims | changes).items() if v}, key, algorithm)


def jwks(key: ec.EllipticCurvePrivateKey) -> str:
    symmetric = {"kty": "oct", "k": "c3Nz" * 11}
    return json.dumps({"keys": [symmetric, json.loads(ECAlgorithm.to_jwk(key.public_key()))]})


@pytest.fixture
def rule(tmp_path: Path) -> TrustRule:
    (tmp_path / "jwks").write_text(jwks(KEY))
    return replace(RULE, jwks_file=str(tmp_path / "jwks"))


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Server]:
    (tmp_path / "secret").write_text(generate_cluster_secret())
    config = NodeConfig(data_dir=str(tmp_path / "data"), secret_file=str(tmp_path / "secret"))
    async with running_server(config) as server:
        await administer(server, "secure")
        await administer(server, "enforce")
        yield server


def with_jwt(node: Server, file: Path, text: str) -> str:
    file.write_text(text)
    return connection_string_for(node, f"jwt:{file}")


async def log_in(node: Server, text: str) -> wire.LoginToken:
    async with connected(node) as peer:
        body = await peer.receive(wire.PIECE, peer.request(wire.LOGIN, text))
    return wire.decode_login_token(body)


async def change_rule(node: LocalServer, rule: TrustRule, **changes: Any) -> Ended:
    return (
        await administer(node, "trust", rule=replace(rule, **changes), replaces=True, anyway=True)
    ).ended
