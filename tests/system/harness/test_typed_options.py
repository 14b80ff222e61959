"""A misspelled option or policy name fails in mypy, in pyright and at run time."""

import inspect
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import get_type_hints

import httpx
import httpx2
import pytest
from requests.adapters import HTTPAdapter
from urllib3.poolmanager import PoolKey

import waypost

CALLS = [
    # A call, a correct argument, and its misspelling.
    ('waypost.asgi.registered(object(), "orders", {})', "drain=1", "drian=1"),
    ('waypost.wsgi.registered(object(), "orders", {})', "port=1", "prot=1"),
    ('waypost.celery.registered(object(), "orders", {})', 'zone="a"', 'zones="a"'),
    ('waypost.gunicorn.registered("orders", {})', "linger=1", "lingr=1"),
    ('waypost.grpc.aio.serve(server, "orders", port=1, {}).send(None)', "ttl=1", "tll=1"),
    ("waypost.connect({})", "timeout=1", "timout=1"),
    ('consumer.call_service("http://127.0.0.1:1", {})', "json=1", "jsn=1"),
    ("waypost.Balancer({})", "max_attempts=1", "max_attempt=1"),
    ("waypost.httpx.Transport({})", "http2=False", "htpp2=False"),
    ("waypost.httpx2.AsyncTransport({})", "verify=False", "verfy=False"),
    ("waypost.requests.Adapter({})", "pool_maxsize=1", "pool_max_size=1"),
    ("waypost.urllib3.PoolManager({})", "maxsize=1", "max_size=1"),
    ("waypost.Balancer({})", 'policy="round_robin"', 'policy="round-robin"'),
    ('waypost.ServiceConsumer("orders", {})', 'policy="random"', 'policy="randm"'),
    ('registry.service("orders", {})', 'policy="weighted"', 'policy="weigthed"'),
]
HEADER = """\
import grpc
import waypost

def calls(
    registry: waypost.BlockingRegistry, consumer: waypost.ServiceConsumer, server: grpc.aio.Server
) -> None:
"""


@pytest.mark.prove
@pytest.mark.parametrize("checker", ["mypy", "pyright"])
def test_type_checker_rejects_only_the_misspelled_calls(checker: str, tmp_path: Path) -> None:
    lines, expected = HEADER.splitlines(), []
    for call, correct, misspelled in CALLS:
        lines += [f"    {call.format(correct)}", f"    {call.format(misspelled)}"]
        expected.append(lines[-1])
    (tmp_path / "snippet.py").write_text("\n".join(lines))
    options = ["--follow-imports=silent"] if checker == "mypy" else ["--pythonpath", sys.executable]

    result = subprocess.run(
        [sys.executable, "-m", checker, *options, "snippet.py"],
        cwd=tmp_path,
        env={**os.environ, "PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"},  # no update check at PyPI
        capture_output=True,
        text=True,
        check=False,
    )

    numbers = set(map(int, re.findall(r"snippet\.py:(\d+):.* error:", result.stdout)))
    assert [lines[n - 1] for n in sorted(numbers)] == expected, result.stdout + result.stderr


@pytest.mark.parametrize(("call", "misspelled"), [(call, wrong) for call, _, wrong in CALLS])
def test_misspelling_is_named_in_the_run_time_error(call: str, misspelled: str) -> None:
    option, _, value = misspelled.partition("=")
    error, word = (waypost.Invalid, value.strip('"')) if option == "policy" else (TypeError, option)

    with (
        waypost.connect("static:a=127.0.0.1:1") as registry,
        waypost.ServiceConsumer() as consumer,
    ):
        names = {"waypost": waypost, "registry": registry, "consumer": consumer, "server": None}
        with pytest.raises(error, match=f"'{word}'"):
            eval(call.format(misspelled), names)


def test_hook_error_suggests_the_nearest_option() -> None:
    with pytest.raises(TypeError, match="Did you mean 'drain'"):
        waypost.asgi.registered(object(), "orders", drian=1)


def test_hook_options_match_the_arguments_of_register() -> None:
    options = get_type_hints(waypost.asgi.HookOptions)
    arguments = get_type_hints(waypost.Registry.register)
    del options["registry"], options["drain"], options["linger"], options["ready_port"]
    del arguments["service"], arguments["return"]

    assert options == arguments


def test_transport_options_exist_in_their_libraries() -> None:
    for options, target in (
        (waypost.RequestOptions, httpx2.Client.request),
        (waypost.httpx.TransportOptions, httpx.HTTPTransport),
        (waypost.httpx2.TransportOptions, httpx2.AsyncHTTPTransport),
        (waypost.requests.AdapterOptions, HTTPAdapter),
    ):
        assert set(options.__annotations__) <= set(inspect.signature(target).parameters)
    keys = {f"key_{name}" for name in waypost.urllib3.PoolManagerOptions.__annotations__}
    assert keys - set(PoolKey._fields) == {"key_num_pools"}
