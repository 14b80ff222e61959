"""Tests for the options of a program, as a file has them."""

from pathlib import Path

import pytest

from waypost._apps.file.files import read_configuration
from waypost._apps.file.options import NAME, OPTIONS
from waypost.errors import Invalid
from waypost.model._limits import TAGS_CHARS_MAX

SERVICE = '[services.a.run]\ncommand = "a"'
PROTECTED = f'[services.a]\nmtls = "optional"\n{SERVICE}'
CHECKED = f'{SERVICE}\ncheck = "http"'
WORKER = '[workers.a]\ncommand = "a"'
JOB = '[jobs.a]\ncommand = "a"'


def _read(folder: Path, table: str, lines: str) -> None:
    file = folder / "a.toml"
    file.write_text(f"{table}\n{lines}")
    read_configuration(file, "", {})


@pytest.mark.parametrize(
    ("table", "lines", "error"),
    [
        (SERVICE, 'drain = "ten"', "services.a.run.drain: 'ten' is not a duration."),
        (WORKER, 'drain = "ten"', "workers.a.drain: 'ten' is not a duration."),
        (JOB, 'stop_signal = "TREM"', "jobs.a.stop_signal: 'TREM' is not one of TERM,"),
        (JOB, 'no_patch = ["$A", "reqests"]', "jobs.a.no_patch: 'reqests' is not one of"),
        (JOB, 'timeout = "0"', "jobs.a.timeout: No run could succeed."),
        (WORKER, 'timeout = "1s"', "Only a job has a timeout."),
        (SERVICE, 'timeout = "1s"', "Only a job has a timeout."),
        (JOB, 'schedule = "03:00; a"', "jobs.a.schedule: The schedule is invalid."),
        (JOB, 'env.A = "${B:?}"', "jobs.a.env.A: The text after ${B is not supported."),
        (JOB, 'env."A=B" = "a"', 'jobs.a.env."A=B": A variable cannot have this name.'),
        (JOB, 'env.A = "\\u0000"', "jobs.a.env.A: The value has a null character."),
        (JOB, 'allow_host = "a.invalid"', "jobs.a.allow_host: allow_host requires upstreams."),
        (JOB, 'upstream_ca = "ca.pem"', "jobs.a.upstream_ca: upstream_ca requires upstreams."),
        (JOB, 'allow_host = "http://a"', "jobs.a.allow_host: 'http://a' is not a host name."),
        (SERVICE, "port = 99999", "run.port: The port must be between 1 and 65535"),
        (SERVICE, "port = 0", "run.port: The port must be between 1 and 65535"),
        (SERVICE, "ready_port = 0", "run.ready_port: 0 is not a port."),
        (SERVICE, 'host = "0.0.0.0"', "run.host: The host 0.0.0.0 is a wildcard"),
        (SERVICE, 'id = "a b"', "run.id: 'a b' is not a valid instance id."),
        (SERVICE, "weight = -1", "run.weight: The weight must be between"),
        (SERVICE, 'version = "a\\nb"', "run.version: The version"),
        pytest.param(SERVICE, f"tag = '{'a' * (TAGS_CHARS_MAX + 1)}'", "run.tag: ", id="tag"),
        (SERVICE, 'meta."waypost-mtls" = "1"', "run.meta: The metadata key"),
        (SERVICE, 'load_from = "metrics"', "run.load_from: The value is not a path."),
        (SERVICE, 'ttl = "1ms"', "run.ttl: The ttl must be between"),
        (SERVICE, 'check = "/health"', "run.check: '/health' is not a valid health check."),
        (SERVICE, 'check = "http=health"', "run.check: "),
        (SERVICE, 'check = "tcp"\ncheck_interval = "1ms"', "run.check_interval: "),
        (SERVICE, 'check_header.A = "a"', "run.check_header: check_header requires check."),
        (SERVICE, 'check = "tcp"\ncheck_header.A = "a"', "run.check_header: Only an HTTP check"),
        (CHECKED, 'check_header."A:" = "a"', "run.check_header: 'A:' is not a valid header name"),
        (CHECKED, 'check_header = { A = "a", a = "b" }', "run.check_header: A header appears"),
        (SERVICE, 'check_timeout = "1s"', "run.check_timeout: check_timeout requires check."),
        (SERVICE, "port = 80\nready_port = 80", "run.ready_port: The readiness port cannot be"),
        (SERVICE, 'ready_port = 81\ncheck = "http=:81/"', "run.check: A health check requests"),
        (SERVICE, 'open = "/metrics"', "run.open: open requires mtls in [services.NAME]."),
        (PROTECTED, 'open = "/a/*"', "run.open: '/a/*' is not a path."),
        (PROTECTED, "mtls_port = 65536", "run.mtls_port: 65536 is not a port."),
        (PROTECTED, 'ttl = "0"', "run.ttl: A permanent instance would outlive mutual TLS."),
    ],
)
def test_invalid_constant_is_refused(tmp_path: Path, table: str, lines: str, error: str) -> None:
    with pytest.raises(Invalid) as caught:
        _read(tmp_path, table, lines)

    assert caught.value.message.startswith(f"{tmp_path / 'a.toml'}: ")
    assert error in caught.value.message


@pytest.mark.parametrize(
    "lines",
    [
        'drain = "$DRAIN"',
        'drain = "${DRAIN:-ten}"',
        'port = "$NUMBER"\nready_port = 80',
        'check = ["tcp", "$CHECK"]\ncheck_header.Host = "a"',
        'check = "$CHECK"\ncheck_interval = "1s"',
        'upstreams.9000 = "b"\nupstream_ca = "only-on-the-machine.pem"',
        'upstreams.9000 = "b"\nallow_host = "*.Example.com"',
        'stop_signal = "quit"',
        'access_log = false\nzone = ""\ntag = []',
        "mtls_port = 0",
    ],
)
def test_valid_or_unknown_value_is_accepted(tmp_path: Path, lines: str) -> None:
    _read(tmp_path, PROTECTED, lines)


def test_options_need_only_existing_options() -> None:
    for option in OPTIONS.values():
        assert option.needs in ("", NAME, *OPTIONS), option.key
