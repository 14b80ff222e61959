"""Tests that a file refuses what an option or a request refuses, and names its own keys."""

from pathlib import Path

import pytest

from waypost._apps.file.files import read_configuration, read_program
from waypost._apps.file.options import for_program_in_file, with_keys
from waypost._base.protocol.access.identities import Grants, validate_identity
from waypost._base.protocol.access.trust_rules import TrustRule, grants_for, validate_trust_rule
from waypost.errors import Invalid
from waypost.model import validate_host

SERVICE = '[services.a.run]\ncommand = "a"'
ISSUER = '[trust.a]\naudience = "a"\nissuer = "https://gitlab.com"'
RULE = f'{ISSUER}\nclaims.project_id = "1"'
GRANTS = "calls", "register", "resolve", "operate", "agent", "nomad"


def _refusal(folder: Path, text: str) -> str:
    file = folder / "a.toml"
    file.write_text(text)
    with pytest.raises(Invalid) as caught:
        read_configuration(file, "", {})
    return caught.value.message.removeprefix(f"{file}: ")


@pytest.mark.parametrize(
    ("table", "key"),
    [
        *(("[identities.a]", key) for key in (*GRANTS, "deploy")),
        *((RULE, key) for key in GRANTS),
        (SERVICE, "calls"),
        ("[services.a.rollout]", "witnesses"),
    ],
)
def test_list_in_one_name_is_refused(tmp_path: Path, table: str, key: str) -> None:
    message = _refusal(tmp_path, f'{table}\n{key} = ["orders, billing"]')

    assert message.startswith(f"{table[1:].partition(']')[0]}.{key}: ")
    assert message.endswith(f'Write {key} = ["orders", "billing"].')


def test_request_is_refused_but_a_stored_rule_still_works() -> None:
    grants = Grants(calls=("a,b",))
    rule = TrustRule("a", "https://a.invalid", "a", (("sub", "a"),), grants)

    with pytest.raises(Invalid, match="comma"):
        validate_identity("a", grants)
    with pytest.raises(Invalid, match="comma"):
        validate_trust_rule(rule)
    assert grants_for(rule, "a").calls == ("a,b",)


def test_deployed_program_with_a_list_still_starts(tmp_path: Path) -> None:
    file = tmp_path / "a.toml"
    file.write_text(f'{SERVICE}\ncalls = ["b, c"]')

    assert read_program(file, "a").command == ("a",)


def test_key_may_have_a_comma() -> None:
    assert validate_identity("a", Grants(keys=("a,b",))).keys == ("a,b",)


@pytest.mark.parametrize("host", ["127.0.0.256", "127.0.1", "127.0.0.1.5", "127.0.0.010", "127..1"])
def test_malformed_address_is_no_host_name(tmp_path: Path, host: str) -> None:
    with pytest.raises(Invalid, match="is not an IP address"):
        validate_host(host)

    for key, value in [
        ("host", host),
        ("check", f"tcp={host}:80"),
        ("check", f"grpc={host}:80"),
        ("check", f"http=http://{host}/"),
        ("allow_host", host),
    ]:
        message = _refusal(tmp_path, f'{SERVICE}\nupstreams.9000 = "b"\n{key} = "{value}"')
        assert message.startswith(f"services.a.run.{key}: ")


@pytest.mark.parametrize("host", ["127.0.0.255", "127.199.249.0", "123456789012", "1.a", "::1"])
def test_address_or_name_with_digits_is_a_host(tmp_path: Path, host: str) -> None:
    file = tmp_path / "a.toml"
    file.write_text(f'{SERVICE}\nhost = "{host}"')

    assert "a" in read_configuration(file, "", {}).programs


@pytest.mark.parametrize(
    ("cron", "fix"),
    [
        ("0 3 * * *", '"03:00"'),
        ("*/15 * * * *", '"*:00/15"'),
        ("* * * * *", '"*:*"'),
        ("30 9-17 * * MON-wed", '"Mon,Tue,Wed 09..17:30"'),
        ("0 0 * * 0,7", '"Sun 00:00"'),
        ("5 4 1,15 jan *", '"*-01-01,15 04:05"'),
        ("0 0 */2 * *", '"*-*-01/2 00:00"'),
        ("@weekly", '"Sun 00:00"'),
        ("0 0 1 * 1", "a time such as"),
        ("0 24 * * *", "a time such as"),
        ("0 0 3 * * ?", "a time such as"),
        ("@reboot", "a time such as"),
    ],
)
def test_cron_schedule_gets_its_translation(tmp_path: Path, cron: str, fix: str) -> None:
    message = _refusal(tmp_path, f'[jobs.a]\ncommand = "a"\nschedule = "{cron}"')

    assert message.startswith(f"jobs.a.schedule: The schedule has cron's syntax. Write {fix}")


@pytest.mark.parametrize(
    ("text", "key"),
    [
        (f'{RULE}\njwks_file = "/a"\njwks_url = "https://a.invalid"', "trust.a.jwks_file"),
        (f'{RULE}\njwks_url = "http://a.invalid"', "trust.a.jwks_url"),
        (f'{RULE}\njwks_file = "a"', "trust.a.jwks_file"),
        (f'{RULE}\nissuer_ca_file = "a"', "trust.a.issuer_ca_file"),
        (f'{RULE}\nissuer_token_file = "a"', "trust.a.issuer_token_file"),
        (f"{RULE}\nlowercase_name = true", "trust.a.claims"),
        (f"{ISSUER}\nclaims = {{}}", "trust.a.claims"),
        (f'{ISSUER}\nclaims.ref = "main"', "trust.a.claims"),
        ('[identities.a]\nnomad = ["a"]', "identities.a.nomad"),
        (f'{SERVICE}\nmeta.waypost-mtls = "1"', "services.a.run.meta"),
    ],
)
def test_error_names_keys_and_no_option(tmp_path: Path, text: str, key: str) -> None:
    message = _refusal(tmp_path, text)

    assert message.startswith(f"{key}: ")
    assert "--" not in message


def test_rewording_keeps_values_and_commands() -> None:
    message = "The program's --mtls-port is '--port'. Run 'a --port 1' with --prune, or set --port."

    assert with_keys(message, ["port", "mtls_port"]) == (
        "The program's mtls_port is '--port'. Run 'a --port 1' with --prune, or set port."
    )


@pytest.mark.parametrize(
    ("message", "reworded"),
    [
        ("To wait longer, set --drain or drain=.", "To wait longer, set drain."),
        ("Set $HOST and --port, or host= and port=, to it.", "Set $HOST and port to it."),
        ("Pass its CA with --upstream-ca, or set it.", "Pass its CA with upstream_ca, or set it."),
        ("Start one with 'waypost run --mtls'.", "Start one with 'waypost run --mtls'."),
        ("Check --server, or remove --mtls.", "Check --server, or remove mtls."),
    ],
)
def test_message_about_a_program_in_a_file_names_its_keys(message: str, reworded: str) -> None:
    assert for_program_in_file(message) == reworded
