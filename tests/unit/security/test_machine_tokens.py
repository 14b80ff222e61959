"""Tests for obtaining the tokens of programs, as an admin and with the grant ``deploy``."""

from typing import get_args

import pytest

from tests.support.nodes import LocalServer
from tests.support.secured import administer, allow, connection_string_for
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.access.trust_rules import TrustRule, validate_trust_rule
from waypost._base.protocol.native.admin_wire import AccessOperation, AccessRequest
from waypost._client.admin import read_audit, read_whoami, request_access
from waypost._client.machine_tokens import deploy_rights, obtain_token, renewed
from waypost.errors import Denied, Invalid, Unauthenticated

pytestmark = pytest.mark.slow


async def machine(server: LocalServer) -> str:
    await allow(server, "api", namespace="shop")
    await allow(server, "db")
    return connection_string_for(server, await allow(server, "m4", deploy=("api",)))


async def test_each_machine_holds_its_own_token(server: LocalServer) -> None:
    admin, m4 = connection_string_for(server), await machine(server)

    first = await obtain_token(admin, "api", "m1")
    replaced = await obtain_token(m4, "api", "m1")
    second = await obtain_token(m4, "api", "m1")

    assert [await deploy_rights(each) for each in (admin, m4, first)] == [
        ("operator", None),
        ("m4", ("api",)),
        ("api", ()),
    ]
    assert "/shop#" in second
    assert [(await read_whoami(each)).holder for each in (first, second)] == ["m1", "m4"]
    assert (await administer(server, "list", "api")).identities[0].holders == ("m1", "m4")
    assert b'"holder":"m4"' in b"".join([each async for each in read_audit(admin, 600_000)])
    assert await renewed(m4, "api", second.partition("@")[0] + "@127.0.0.9:1") == second
    assert [await renewed(m4, "api", each) for each in (replaced, m4, "", "x@")] == [""] * 4

    await administer(server, "revoke", "m4")

    assert await renewed(admin, "api", first) == first
    with pytest.raises(Unauthenticated):
        await read_whoami(second)


async def test_grant_allows_nothing_else(server: LocalServer) -> None:
    m4 = await machine(server)
    program = await obtain_token(m4, "api", "")

    for caller, name in (m4, "db"), (m4, "m4"), (m4, "unknown"), (program, "api"):
        with pytest.raises(Denied):
            await obtain_token(caller, name, "m4")
        with pytest.raises(Denied):
            await renewed(caller, name, program)
    for operation in set(get_args(AccessOperation)) - {"obtain", "check-token"}:
        with pytest.raises(Denied):
            await request_access(m4, AccessRequest(operation, "api", sha256=sha256_of("x")))


async def test_rotation_names_the_holders_that_it_spares(server: LocalServer) -> None:
    admin, m4 = connection_string_for(server), await machine(server)
    program = await obtain_token(m4, "api", "")

    state = await request_access(admin, AccessRequest("rotate", "api", sha256=b"1" * 32, ms=1))

    assert state.warning.startswith("The tokens held by m4 stay valid.")
    assert await renewed(m4, "api", program) == program


async def test_token_with_a_deadline_is_not_renewed(server: LocalServer) -> None:
    admin = connection_string_for(server)
    await request_access(admin, AccessRequest("allow", "api", sha256=b"1" * 32, ms=3_600_000))

    assert not await renewed(admin, "api", await obtain_token(admin, "api", "m1"))


def test_trust_rule_cannot_grant_deploy() -> None:
    rule = TrustRule("ci", "https://issuer", "waypost", (("sub", "a"),), Grants(deploy=("api",)))

    with pytest.raises(Invalid, match="cannot grant deploy"):
        validate_trust_rule(rule)
