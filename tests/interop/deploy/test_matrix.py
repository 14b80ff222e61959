"""Run a sample of the support matrix, and check that its page is up to date."""

import json

import pytest

from tests.interop.deploy.fleet import COMMANDS
from tests.interop.deploy.matrix import ROW_TIMEOUT_S, passes
from tests.interop.deploy.rows import ROWS
from tests.interop.deploy.support_page import PAGE, RESULTS, render

BY_NAME = {row.name: row for row in ROWS}
SAMPLE = [
    "starlette-uvicorn-2-workers",
    "fastapi-fastapi-run-single-process",
    "flask-granian-threads",
    "flask-gunicorn-gevent-with-wsgi-hook",
    "grpc-grpc.aio-asyncio",
]


@pytest.mark.timeout(ROW_TIMEOUT_S + 60)
@pytest.mark.parametrize("name", SAMPLE)
def test_row_passes(name: str) -> None:
    assert passes(BY_NAME[name])


def test_page_is_up_to_date() -> None:
    expected = render(json.loads(RESULTS.read_text()))

    assert PAGE.read_text() == expected, "Run 'python -m tests.interop.deploy.support_page'."


def test_row_names_are_unique() -> None:
    assert len(BY_NAME) == len(ROWS)


def test_every_documented_command_has_a_row() -> None:
    assert not set(COMMANDS.values()) - {row.command for row in ROWS}
