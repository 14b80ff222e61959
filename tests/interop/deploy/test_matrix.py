"""Run a sample of the support matrix."""

import pytest

from tests.interop.deploy.matrix import ROW_TIMEOUT_S, passes
from tests.interop.deploy.rows import ROWS

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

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
