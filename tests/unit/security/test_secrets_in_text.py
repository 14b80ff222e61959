"""Tests that errors, tracebacks, logs and reprs contain no secrets."""

import ast
import logging
import pickle
import re
import traceback
from collections.abc import Callable
from pathlib import Path

import httpx
import pytest
from rich.pretty import pretty_repr

import waypost
from tests.support.nodes import LocalServer
from tests.support.paths import ROOT
from tests.support.secured import connection_string_for
from tests.unit.security.leaks import JWT, MALFORMED, OWN_TOKEN, REGISTRY, TOKEN, reveals
from waypost._base.os.concealed import conceal, reveal
from waypost._base.os.stderr_log import OneLine
from waypost._base.os.terminal import warn
from waypost._base.protocol.access.connection_string import parse_connection_string, without_token
from waypost._base.protocol.access.credentials import without_misplaced_secret
from waypost._base.protocol.native.wire import LoginToken
from waypost._cli.main import run
from waypost._client.link.connection import ClientOrigin, open_connection
from waypost._client.link.login import _read_jwt
from waypost._client.settings.options import connect_options
from waypost._server.pki.cluster_secret import read_cluster_secret
from waypost.errors import Invalid, WaypostError, redacted


def locals_in(error: BaseException | None) -> str:
    """Return the local variables of the package's frames, as Sentry and Rich would show them.

    Rich 15 ignores the ``__repr__`` of a struct of msgspec 0.23, and of a long string.
    """
    if error is None:
        return ""
    shown = [
        f"{value!r} {pretty_repr(value, max_string=80)}"
        for frame, _ in traceback.walk_tb(error.__traceback__)
        if frame.f_globals["__name__"].startswith("waypost")
        for value in frame.f_locals.values()
    ]
    return "\n".join([*shown, locals_in(error.__cause__), locals_in(error.__context__)])


@pytest.mark.parametrize("source", ["argument", "variable", "file"])
@pytest.mark.parametrize(
    "text", [f"{TOKEN}@{REGISTRY[:-1]}", f"{OWN_TOKEN}x@{REGISTRY}", f"static:a={TOKEN}@{REGISTRY}"]
)
def test_mistyped_connection_string_is_in_no_local_variable(
    text: str, source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def call(address: str | None) -> None:
        with httpx.Client(transport=waypost.httpx.Transport(waypost.Balancer(address))) as client:
            client.get("http://orders.waypost/")

    (file := tmp_path / "token").write_text(text)
    monkeypatch.setenv("WAYPOST", text)
    for use in waypost.connect, waypost.ServiceRegistry, call:
        with pytest.raises(Invalid) as refused:
            use({"argument": text, "file": f"@{file}"}.get(source))
        shown = locals_in(refused.value)
        assert not reveals(shown, TOKEN)
        assert not reveals(shown, OWN_TOKEN)


@pytest.mark.slow
@pytest.mark.parametrize(
    "use",
    [
        lambda text: waypost.connect(text, timeout=0),
        lambda text: waypost.Balancer(text, max_attempts=0),
        lambda text: waypost.instrument("", registry=text),
        lambda text: waypost.asgi.registered(print, "", registry=text),
        lambda text: waypost.wsgi.registered(print, "", registry=text),
        lambda text: waypost.aiohttp.registered(None, "", registry=text),
        lambda text: waypost.gunicorn.registered("", registry=text),
        lambda text: waypost.celery.registered(None, "", registry=text),
        lambda text: waypost.grpc.serve(None, "", port=1, registry=text),
        lambda text: waypost.grpc.aio.serve(None, "", port=1, registry=text).send(None),
    ],
)
def test_error_in_another_argument_hides_the_token(use: Callable[[str], object]) -> None:
    with pytest.raises((Invalid, AttributeError)) as refused:
        use(f"{TOKEN}@{REGISTRY}")

    assert "<connection string>" in locals_in(refused.value)
    assert not reveals(locals_in(refused.value), TOKEN)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["token", "fingerprint"])
async def test_failed_handshake_hides_the_token(server: LocalServer, fault: str) -> None:
    text = connection_string_for(server, TOKEN)
    registry = parse_connection_string(text if fault == "token" else text[:-32] + "0" * 32)
    with pytest.raises(WaypostError) as refused:
        await open_connection(registry.addresses[0], 30, ClientOrigin(registry))

    assert not reveals(locals_in(refused.value), TOKEN)


def test_concealed_strings_stay_distinct_and_can_be_pickled() -> None:
    assert conceal("a") != conceal("b")
    assert len({conceal("a"), conceal(conceal("a")), conceal("b")}) == 2
    assert reveal(pickle.loads(pickle.dumps(conceal("a")))) == "a"


@pytest.mark.parametrize("secret", [TOKEN, OWN_TOKEN, JWT])
@pytest.mark.parametrize("form", MALFORMED)
def test_malformed_address_is_refused_without_its_secret(secret: str, form: str) -> None:
    text = form.format(secret)
    with pytest.raises(WaypostError) as refused:
        connect_options(text)
    assert not reveals("".join(traceback.format_exception(refused.value)), secret)
    assert not reveals(without_token(text), secret)


@pytest.mark.parametrize("secret", [TOKEN, JWT, f"{OWN_TOKEN}@{REGISTRY}", "etcd://u:password@h"])
def test_quoted_secret_is_removed(secret: str, capsys: pytest.CaptureFixture[str]) -> None:
    warn(f"Unexpected {secret!r}.")
    record = logging.makeLogRecord({"exc_info": (ValueError, ValueError(secret), None)})
    texts = [capsys.readouterr().err, OneLine().format(record)]
    texts += [Invalid(f"{'x ' * size}{secret} {'x' * 1000}").message for size in (0, 9000)]

    assert not reveals("".join(texts), secret.partition("@")[0])


@pytest.mark.parametrize("secret", [TOKEN, OWN_TOKEN, f"{OWN_TOKEN}@{REGISTRY}"])
@pytest.mark.parametrize(
    "command",
    [
        "allow a --token-file",
        "rotate a --token-file",
        pytest.param("agent --default-token-file", marks=pytest.mark.needs("agent")),
        "status --secret-file",
        "serve --secret-file",
        "serve --etcd-password-file",
        pytest.param("sync --from-token-file", marks=pytest.mark.needs("sync")),
    ],
)
def test_secret_in_place_of_its_file_is_not_printed(
    command: str, secret: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.argv", ["waypost", *command.split(), secret])

    assert run() == 64

    error = capsys.readouterr().err
    assert not reveals(error, secret.partition("@")[0])
    assert "Pass the name of a file" in error


def test_readers_of_files_do_not_reveal_a_misplaced_secret() -> None:
    for read in read_cluster_secret, _read_jwt:
        with pytest.raises((WaypostError, OSError)) as refused:
            read(Path(OWN_TOKEN))
        assert not reveals(str(refused.value), OWN_TOKEN)


def test_paths_and_fingerprints_are_not_mistaken_for_secrets() -> None:
    text = f"/run/{OWN_TOKEN}, {OWN_TOKEN}/token, {OWN_TOKEN}.snap, a:1#{OWN_TOKEN[:32]} or 'cafe'."
    assert without_misplaced_secret(text) == text


def test_ids_are_not_mistaken_for_secrets() -> None:
    text = f"The instance '3f2c8a10-5b7e-4c19-9d42-7e6a1b0c5d33@web-1' of {REGISTRY} or wpt_a."
    assert redacted(text) == text


@pytest.mark.slow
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
                fields = [
                    ast.unparse(field.target)
                    for field in node.body
                    # A number is a lock's fencing token, which is public.
                    if isinstance(field, ast.AnnAssign) and ast.unparse(field.annotation) != "int"
                ]
                if any(map(is_secret, fields)) and "__repr__" not in ast.unparse(node):
                    exposed.append(node.name)
    assert not exposed, "Add __repr__ = repr_without(FIELD)."
