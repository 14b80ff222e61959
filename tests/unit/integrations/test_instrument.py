"""Tests for the arguments of ``instrument``, and for how ``waypost run`` recognizes a server."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import waypost
from waypost._cli.run.detect import parse_python, server_of


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"name": "not\na name"}, waypost.Invalid),
        ({"name": "web", "drain": -1}, waypost.Invalid),
        ({"name": "web", "prot": 80}, TypeError),
        ({"port": 80}, TypeError),
    ],
)
def test_wrong_argument_is_refused(arguments: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error):
        waypost.instrument(**arguments)


def warnings_of(code: str) -> list[str]:
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True)
    return result.stderr.decode().splitlines()


def test_only_a_contradicting_call_warns() -> None:
    (warning,) = warnings_of(
        "from waypost import instrument as i; i(); i('a'); i('a', zone='x'); i('b', zone='y')"
    )

    assert "cannot change zone, name" in warning


def test_failed_patch_warns_once_and_the_import_succeeds() -> None:
    (warning,) = warnings_of(
        "from waypost.integrations._instrument.patches import install_on_import as i\n"
        "i('colorsys', 'os'); import colorsys; i('colorsys', 'os')"
    )

    assert "cannot instrument this version of colorsys" in warning


def test_warning_for_an_old_library_has_the_upgrade_command() -> None:
    (warning,) = warnings_of(
        "import aiohttp, waypost; aiohttp.__version__ = '3.13.2'; waypost.instrument()"
    )

    assert 'pip install "aiohttp>=3.14.1"' in warning


@pytest.mark.parametrize(
    ("line", "source", "server"),
    [
        ("-um uvicorn app:app", "", "uvicorn"),
        ("-m granian --interface=asgi app:app", "", "granian"),
        ("-m granian app:app", "", ""),
        ("-m http.server", "", ""),
        ("-X dev app.py", "import uvicorn; uvicorn.run(app)", "uvicorn"),
        ("-Wignore -mapp", "from aiohttp import web; web.run_app(app)", "aiohttp"),
        ("main.py", "import flask; app.run()", "flask"),
        ("app.py", "import flask, waitress; app.run() if debug else waitress.serve(app)", ""),
        ("app.py", "import flask, subprocess; subprocess.run('nginx')", ""),
        ("app.py", "import aiohttp; aiohttp.ClientSession()", ""),
        ("app.py", "import flask, os; app.run() if debug else os.execvp('uwsgi', [])", ""),
        ("app.py worker", "import celery", "celery"),
        ("app.py flower", "import celery", ""),
    ],
)
def test_server_is_recognized_only_if_it_is_clear(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str, source: str, server: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("app.py").write_text(source)
    Path("main.py").write_text("import app")
    python = parse_python(["ddtrace-run", "--profiling", sys.executable, *line.split()])

    assert python is not None
    assert server_of(python.flags, *python.arguments) == server
