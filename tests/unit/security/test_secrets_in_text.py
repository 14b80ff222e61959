"""Tests that errors, logs and reprs contain no secrets."""

import ast
import logging
import re
import traceback

import pytest

from tests.support.paths import ROOT
from waypost._cli.serve.log import OneLine
from waypost._cli.terminal import warn
from waypost._client.connect import connect_options
from waypost._protocol.connection_string import without_token
from waypost._protocol.identities import token_of
from waypost._protocol.wire import LoginToken
from waypost._server.sync.location import parse_location
from waypost.errors import Invalid, WaypostError, redacted

TOKEN = token_of(bytes(range(100, 132)))
OWN_TOKEN = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"
JWT = "eyJhbGciOiJFUzI1NiIsInR5cCI6IkpXVCJ9.eyJzdWIiOiJzaG9wOm9yZGVycyJ9.c2lnbmF0dXJlLW9mLWl0"
REGISTRY = "127.0.0.1:8300#" + "0" * 32


def reveals(text: str, secret: str) -> bool:
    return any(secret[at : at + 12] in text for at in range(len(secret) - 11))


@pytest.mark.parametrize("secret", [TOKEN, OWN_TOKEN, JWT])
@pytest.mark.parametrize(
    "form",
    [
        "static:a=127.0.0.1:1,{}@" + REGISTRY,
        "static:a=127.0.0.1:1,jwt:{}@" + REGISTRY,
        "{}@static:a=127.0.0.1:1",
        "{}",
        "{}#" + "0" * 32,
        "127.0.0.1:1,{}",
        "@{}@" + REGISTRY,
        "http://{}@" + REGISTRY,
        "consul://user:{}@127.0.0.1",
        "'{}@" + REGISTRY + "'",
    ],
)
def test_malformed_address_is_refused_without_its_secret(secret: str, form: str) -> None:
    text = form.format(secret)
    for parse in connect_options, parse_location:
        with pytest.raises(WaypostError) as refused:
            parse(text)
        assert not reveals("".join(traceback.format_exception(refused.value)), secret)
    assert not reveals(without_token(text), secret)


@pytest.mark.parametrize("secret", [TOKEN, JWT, f"{OWN_TOKEN}@{REGISTRY}", "etcd://u:password@h"])
def test_quoted_secret_is_removed(secret: str, capsys: pytest.CaptureFixture[str]) -> None:
    warn(f"Unexpected {secret!r}.")
    record = logging.makeLogRecord({"exc_info": (ValueError, ValueError(secret), None)})
    texts = [capsys.readouterr().err, OneLine().format(record)]
    texts += [Invalid(f"{'x ' * size}{secret} {'x' * 1000}").message for size in (0, 9000)]

    assert not reveals("".join(texts), secret.partition("@")[0])


def test_ids_are_not_mistaken_for_secrets() -> None:
    text = f"The instance '3f2c8a10-5b7e-4c19-9d42-7e6a1b0c5d33@web-1' of {REGISTRY} or wpt_a."
    assert redacted(text) == text


def test_every_struct_with_a_secret_hides_it() -> None:
    assert repr(LoginToken(TOKEN, 1, "a")).count(TOKEN) == 0
    is_secret = re.compile(r"(access_|bearer)?token|secret|password|jwt").fullmatch
    exposed = []
    for file in (ROOT / "src").rglob("*.py"):
        text = file.read_text("utf-8")
        if not re.search(r"^    \w*(token|secret|password|jwt): ", text, re.MULTILINE):
            continue
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.ClassDef) and node.bases:
                fields = [ast.unparse(a.target) for a in node.body if isinstance(a, ast.AnnAssign)]
                if any(map(is_secret, fields)) and "__repr__" not in ast.unparse(node):
                    exposed.append(node.name)
    assert not exposed, "Add __repr__ = repr_without(FIELD)."
