"""A faulty token is described correctly, and no typo makes an error quote one."""

import base64
import json
import random
import socket
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import waypost
from tests.unit.security.leaks import MALFORMED, OWN_TOKEN, reveals
from waypost._base.protocol.access.credentials import quotable, validate_token
from waypost._base.protocol.access.identities import token_of
from waypost._cli.client_commands import report_failure, shown_server
from waypost._cli.main import run
from waypost._client.link.failover import unreachable
from waypost._client.link.login import _read_jwt
from waypost._client.settings.options import connect_options


def _jwt(rng: random.Random) -> str:
    parts = (base64.urlsafe_b64encode(b'{"' + rng.randbytes(31)).decode() for _ in range(3))
    return ".".join(parts)


KINDS: dict[str, Callable[[random.Random], str]] = {
    "hex": lambda rng: rng.randbytes(rng.choice([16, 32])).hex(),
    "uuid": lambda rng: str(uuid.UUID(bytes=rng.randbytes(16))),
    "base64": lambda rng: base64.b64encode(rng.randbytes(rng.choice([24, 32]))).decode(),
    "generated": lambda rng: token_of(rng.randbytes(32)),
    "jwt": _jwt,
}
SEPARATORS = ["", "", *"@:/#,;= .-_'[]\n", "://", "@@"]
WORDS = ["127.0.0.1", "127.0.0.1:1", "localhost", "1", "jwt:", "static:", "WAYPOST=", "orders"]


def malformed(kind: str, count: int) -> Iterator[tuple[str, str]]:
    """Yield values that have a token in a random place, each with its token."""
    rng = random.Random(kind)
    for form in MALFORMED:
        secret = KINDS[kind](rng)
        yield form.format(secret), secret
    for _ in range(count):
        secret = KINDS[kind](rng)
        parts = [secret, *rng.sample(WORDS, rng.randrange(3))]
        rng.shuffle(parts)
        text = "".join(rng.choice(SEPARATORS) + part for part in parts)
        yield text + rng.choice(["", "", "#" + "0" * 32]), secret


def errors_of(text: str) -> str:
    """Return each error that a client can build from an address, without connecting."""
    try:
        options = connect_options(text, cache_dir=None)
        if options.registry and options.registry.jwt_file:
            _read_jwt(options.registry.jwt_file)
    except waypost.WaypostError as error:
        return str(error)
    return str(unreachable({each: f"{each.host} is unknown" for each in options.addresses}))


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_no_error_quotes_a_misplaced_token(
    kind: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "connection"
    for text, secret in malformed(kind, 200):
        file.write_text(text)
        for address in text, f"@{file}":
            report_failure(waypost.Unavailable(errors_of(address)), "connect", address)
            assert not reveals(capsys.readouterr().err, secret), text
            assert not reveals(shown_server(address), secret), text


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_no_command_quotes_a_misplaced_token(
    kind: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", refuse)
    commands = ["resolve orders", "status --json", "allow web", "whoami", "key get a", "doctor"]
    for number, (text, secret) in enumerate(malformed(kind, 30)):
        if "127.0.0.1:8300" in errors_of(text) or "localhost:8300" in errors_of(text):
            continue  # A real registry may listen there.
        arguments = commands[number % len(commands)].split()
        monkeypatch.setenv("WAYPOST", text if number % 2 else "")
        server = [] if number % 2 else [f"--server={text}"]
        monkeypatch.setattr("sys.argv", ["waypost", *arguments, *server])

        assert run() != 0
        assert not reveals("".join(capsys.readouterr()), secret), (arguments, text)


@pytest.mark.parametrize(
    "text",
    [
        "waypost-node12.prod.example.com:8300",
        "3f2c8a105b7e:1",
        "[2001:db8::1]:1",
        "/run/My_app/a",
        "k8s-prod-waypost.example.com",
        "WaypostProd01.corp",
        "internal-waypost-1234567890.eu-west-1.elb.amazonaws.com",
        "waypost-0a1b2c3d4e5f6789.elb.eu-west-1.amazonaws.com",
    ],
)
def test_ordinary_hosts_and_paths_are_quoted(text: str) -> None:
    assert quotable(text) == text


@pytest.mark.parametrize("form", ["{}:8300", "{}.de", "static:orders={}:80"])
@pytest.mark.parametrize("kind", ["uuid", "hex"])
def test_host_like_a_token_is_accepted_but_not_quoted(form: str, kind: str) -> None:
    host = KINDS[kind](random.Random(form))[:36]

    connect_options(form.format(host), cache_dir=None)

    assert not reveals(errors_of(form.format(host)) + shown_server(form.format(host)), host)


def test_host_after_a_valid_token_is_quoted() -> None:
    address = f"{uuid.uuid4()}:8300"

    assert address in errors_of(f"{OWN_TOKEN}@{address}#{'0' * 32}")
    assert shown_server(f"{OWN_TOKEN}@{address}/prod") == f"{address}/prod"


@pytest.mark.slow
def test_host_that_resolves_is_quoted(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *a, **k: resolve("127.0.0.1", *a, **k))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"{uuid.uuid4()}:{closed.getsockname()[1]}"
        monkeypatch.setattr("sys.argv", ["waypost", "status", "--json", f"--server={address}/qa"])

        assert run() == 3

    error = json.loads(capsys.readouterr().err)["error"]
    assert error["server"] == f"{address}/qa"
    assert address in error["message"]


@pytest.mark.parametrize("text", ["127.0.0.1:1/prod", "waypost://a,b", "@/missing/orders.token"])
def test_server_is_shown_as_it_was_written(text: str) -> None:
    assert shown_server(text) == text


@pytest.mark.parametrize(
    ("token", "fault"),
    [
        ("", "is empty"),
        (base64.b64encode(bytes.fromhex(OWN_TOKEN)).decode(), "looks like Base64"),
        (OWN_TOKEN[:16], "too short, with 16 of 30"),
        (f"{OWN_TOKEN}!", "not hexadecimal"),
        (f"{OWN_TOKEN}\n{OWN_TOKEN}", "line break"),
        ("ab" * 20, "too easy to guess"),
    ],
)
def test_refused_token_is_told_its_fault(token: str, fault: str) -> None:
    with pytest.raises(waypost.Invalid, match=fault):
        validate_token(token)


def test_empty_connection_file_is_called_empty(tmp_path: Path) -> None:
    (tmp_path / "token").touch()
    assert "is empty" in errors_of(f"@{tmp_path / 'token'}")


@pytest.mark.parametrize(
    ("form", "fault"),
    [
        ("{}", "a token but no address"),
        ("{}#" + "0" * 32, "a token but no address"),
        ("https://{}@127.0.0.1:8501", "a scheme such as https://"),
        ("{}@@127.0.0.1:1", "more than one '@'"),
    ],
)
def test_malformed_string_with_a_good_token_is_told_its_fault(form: str, fault: str) -> None:
    error = errors_of(form.format(OWN_TOKEN))

    assert fault in error
    assert not reveals(error, OWN_TOKEN)
