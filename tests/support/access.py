"""Pytest plugin that secures the nodes of the shared fixtures, as every installed node is.

The catalog of such a node enforces identities. A client that sends no token is treated as if it had
sent that of ``CLIENT``, an ordinary identity, so a test needs no code for tokens. What the node
writes by itself gets no such help.

``@pytest.mark.grants("operate")`` adds fields of ``Grants`` to that identity, and
``@pytest.mark.open_registry("The reason.")`` leaves the nodes open. A node from
``secured_config`` is left alone: it has a cluster secret and TLS, and its test manages the tokens.
So are the nodes of the interop and system tests, except for the contract tests on virtual time.
"""

import weakref
from collections.abc import Iterator
from contextlib import AbstractContextManager
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final
from unittest import mock

import pytest

from tests.gate import kind_of
from waypost._base.protocol.access.identities import EVERYTHING, Grants, sha256_of, token_of
from waypost._base.protocol.native.commands import Command, PutIdentity, SetAccess
from waypost._server.catalog.access.identities import put_identity, set_access
from waypost._server.registry.auth import connections, principals
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    OperatorPrincipal,
    Principal,
    principal_of,
    using_principal,
)
from waypost._server.registry.node import Node
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.operations.writer import write_for
from waypost._server.registry.writes.errors import unwrap
from waypost._server.runtime.problems import Problems

CLIENT: Final = "client"
CLIENT_TOKEN: Final = token_of(b"c" * 32)
AGENT_TOKEN: Final = token_of(b"a" * 32)
"""The token of an identity that may only run agents. It exists in the tests of the agent."""

_ALL: Final = (EVERYTHING,)
_TESTS: Final = Path(__file__).parents[1].as_posix()
_identities: dict[str, tuple[Grants, str]] = {}
_nodes: weakref.WeakSet[Node] = weakref.WeakSet()
_is_test: ContextVar[bool] = ContextVar("is_test", default=False)


def is_secured() -> bool:
    """Return whether the fixtures secure the nodes of the current test."""
    return bool(_identities)


def act_for(principal: Principal | None) -> None:
    """Set the principal of the test's direct calls, for the rest of the current context."""
    principals._BLOCK.set(principals._Block(principal))


def without_principal() -> AbstractContextManager[object]:
    """Return a context that hides the test's principal, because a real node starts without one."""
    return principals._BLOCK.set(principals._Block(None, has_ended=True))


def left_open() -> AbstractContextManager[object]:
    """Return a context in which the fixtures secure no node, whichever test is running."""
    return mock.patch.dict(_identities, clear=True)


def as_node() -> AbstractContextManager[object]:
    """Return a context in which to start a node, so that its tasks do not count as the test."""
    return _is_test.set(False)


def admit_test(registry: NodeRegistry) -> None:
    """Let the test's clients, and its direct calls of the node's objects, act as ``CLIENT``."""
    node, writer = registry.node, registry._writer
    submit, write_setting = writer.submit, registry.write_setting
    _nodes.add(node)

    def author(principal: Principal | None) -> Principal | None:
        if principal is None and _is_test.get() and _admits_test(node):
            principal = Principal(node.writes, sha256_of(CLIENT_TOKEN))
            principal.is_limited = False  # A direct call only sets the scene.
        return principal

    def submit_for_test(principal: Principal | None, commands: list[Command]) -> Any:
        principal = author(principal)
        with as_node():  # The node's reaction to the write inherits this context.
            return submit(principal, commands)

    async def write_setting_for_test(commands: list[Command]) -> Any:
        with using_principal(author(PRINCIPAL.get())), as_node():
            return await write_setting(commands)

    writer.submit, registry.write_setting = submit_for_test, write_setting_for_test


def dismiss_test(node: Node) -> None:
    """Treat the clients of a node that send no token as a node really does."""
    _nodes.discard(node)


async def secure(node: Node, *, has_log: bool) -> None:
    """Enforce identities and create those of the test, unless the registry has any already.

    Without a log on disk or peers, change the catalog directly. The first write of the test then
    still has revision 1.
    """
    catalog = node.catalog
    if catalog.identities.revision:
        return
    enforce = SetAccess(is_enforced=True, is_first=True)
    puts = [PutIdentity(name, each, sha256_of(key)) for name, (each, key) in _identities.items()]
    with as_node():
        if has_log:
            await write_for(node, None, [enforce])
            outcomes = (await write_for(node, OperatorPrincipal(node.writes), [*puts])).outcomes
        else:
            serial = catalog.serial
            outcomes = [set_access(catalog, enforce), *(put_identity(catalog, x) for x in puts)]
            catalog.identities.revision = catalog.revision or 1  # 0 means that there are none.
            catalog.serial = serial
            catalog.applied.has_new_access = False
            node._notify_access_change()
    for outcome in outcomes:
        unwrap(outcome)


def _admits_test(node: Node) -> bool:
    return node in _nodes and CLIENT in node.catalog.identities.by_name


def _principal_of(node: Node, token: str, *, is_local: bool = False) -> Principal | None:
    if not token and _admits_test(node):
        token = CLIENT_TOKEN
    return principal_of(node, token, is_local=is_local)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "grants: further grants of the test's clients")
    config.addinivalue_line("markers", "open_registry: the test's nodes require no identity")
    connections.principal_of = _principal_of
    _is_test.set(True)  # The loops of the tests copy this context.
    act_for(None)  # Nodes do not get this principal, because they start ``without_principal``.


@pytest.hookimpl(wrapper=True)  # The fixtures start the nodes.
def pytest_runtest_setup(item: pytest.Item) -> Iterator[None]:
    _identities.clear()
    file = item.path.as_posix().removeprefix(f"{_TESTS}/")
    # The contract tests on real time share their clusters, and could not have their own grants.
    is_contract = file.startswith("system/contract/") and item.get_closest_marker("virtual_time")
    is_covered = kind_of(file) == "unit" or is_contract
    if is_covered and not item.get_closest_marker("open_registry"):
        needs = {*file.split("/"), *_arguments_of(item, "needs")}
        names = {"register", "resolve", *_arguments_of(item, "grants")}
        if needs & {"agent", "consul", "nacos"}:  # For their locks and configuration.
            names.add("keys")
        grants: dict[str, Any] = {name: name in {"admin", "viewer"} or _ALL for name in names}
        _identities[CLIENT] = Grants(**grants), CLIENT_TOKEN
        if needs & {"agent", "across"}:
            _identities["agent"] = Grants(agent=("*",)), AGENT_TOKEN
    return (yield)


def _arguments_of(item: pytest.Item, marker: str) -> list[str]:
    return [argument for each in item.iter_markers(marker) for argument in each.args]


@pytest.fixture(autouse=True)
def _fail_on_refused_writes(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Fail a test in which a node's own write was refused, unless it clears ``crashes``."""
    affected = list[Problems]()
    crashed = Problems.crashed

    def record(problems: Problems, name: str, error: BaseException) -> None:
        affected.append(problems)
        crashed(problems, name, error)

    monkeypatch.setattr(Problems, "crashed", record)
    yield
    assert not [name for each in affected for name in each.crashes if name.startswith("write of")]
