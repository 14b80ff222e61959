"""Tests for ``keys`` and ``keys_read`` in the table of a program."""

import re
from pathlib import Path

import pytest

from waypost._apps.file.environments import in_environment
from waypost._apps.file.files import configuration_in
from waypost._base.protocol.access.identities import Grants, Identity
from waypost._base.protocol.native.commands import DropKey, ReadKey
from waypost._server.catalog.access.permissions import may
from waypost.errors import Invalid

TABLES = ["services.a.run", "workers.a", "jobs.a"]


def _grants(lines: str, table: str = "workers.a", top: str = "", environment: str = "") -> Grants:
    text = f'source = "shop"\n{top}\n[{table}]\ncommand = "a"\n{lines}'
    configuration = in_environment(configuration_in(Path("a.toml"), text), environment)
    (grants,) = (
        written.entry
        for written in configuration.entries.values()
        if isinstance(written.entry, Grants)
    )
    return grants


@pytest.mark.parametrize("table", TABLES)
def test_every_kind_of_program_gets_the_grants(table: str) -> None:
    grants = _grants('keys = ["shop/", "a$$b"]\nkeys_read = ["flags/*", "Limit"]', table)

    assert grants.keys == ("a$b", "shop/*")
    assert grants.keys_read == ("Limit", "flags/*")


def test_grants_add_to_those_of_a_declared_identity() -> None:
    grants = _grants('keys = ["a/"]\n[identities.a]\nkeys = ["b/"]\nkeys_read = ["c/"]')

    assert (grants.keys, grants.keys_read) == (("a/*", "b/*"), ("c/*",))


@pytest.mark.parametrize("pattern", ["*", "shop/", "staging/", "eu/", "../"])
@pytest.mark.parametrize(
    ("top", "environment", "own"),
    [
        ("", "", ""),
        ("", "staging", "staging"),
        ('namespace = "eu"', "", "eu"),
        ('namespace = "eu"', "staging", "eu-staging"),
    ],
)
def test_grants_stay_in_the_environment(top: str, environment: str, own: str, pattern: str) -> None:
    identity = Identity("a", _grants(f'keys = ["{pattern}"]', top=top, environment=environment), 0)
    name = f"{pattern.removesuffix('*')}limit"
    keys = [f"{namespace}/{name}" for namespace in ("", "staging", "eu", "eu-staging")]
    keys += "staging/other", "eu/other"

    for operation in ReadKey, DropKey:
        allowed = {key.partition("/")[0] for key in keys if may(identity, operation(key))}
        assert allowed == {own}


@pytest.mark.parametrize("table", TABLES)
@pytest.mark.parametrize(
    ("line", "message"),
    [
        (
            'keys = "shop/"',
            "keys: Expected a list, got a string. Write a list of prefixes, such as",
        ),
        ("keys_read = [1]", 'such as keys_read = ["shop/"].'),
        ('keys-read = ["a/"]', "keys-read: The key is unknown. Did you mean 'keys_read'?"),
        ('keys = ["/shop/"]', "keys: The name of the key starts with a slash."),
        ('keys_read = [""]', "keys_read: The prefix is empty."),
        ('keys = ["*/"]', "keys: '*/' would cover the keys of all namespaces"),
        ('keys_read = ["*/shop/"]', "keys_read: '*/shop/' would cover the keys of all namespaces"),
        ('keys = ["shop/*/limit"]', "keys: 'shop/*/limit' has a * before its end"),
        ('keys = ["$TEAM/"]', "keys: The key must be the same on every machine."),
        ('keys = ["a\\nb"]', "keys: The name of the key has a control character"),
    ],
)
def test_mistake_names_its_key_and_the_fix(table: str, line: str, message: str) -> None:
    with pytest.raises(Invalid, match=rf"^a\.toml: {table}\.keys") as raised:
        _grants(line, table)

    assert message in raised.value.message


def test_key_beside_the_run_table_is_moved_there() -> None:
    with pytest.raises(Invalid, match=re.escape("Move it to [services.a.run].")):
        _grants('[services.a]\nkeys = ["shop/"]', "services.a.run")
