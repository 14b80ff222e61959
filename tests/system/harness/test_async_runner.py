"""The plugin that runs async tests reports every kind of failure."""

import os
import re
import sys
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.processes import run_process

TESTS = """
import asyncio
import pytest
from hypothesis import given, strategies

@pytest.fixture
def loop_factory():
    return asyncio.new_event_loop

@pytest.fixture
async def fixture_loop():
    yield asyncio.get_running_loop()

@pytest.fixture
async def broken_teardown():
    yield
    raise ValueError("teardown")

async def fail():
    raise ValueError("background")

async def test_shared_loop(fixture_loop):
    assert fixture_loop is asyncio.get_running_loop()

async def test_assertion():
    assert False

@given(strategies.just(1))
async def test_hypothesis(number):
    assert number == 0

@pytest.mark.timeout(5)
async def test_timeout():
    await asyncio.Event().wait()

async def test_teardown(broken_teardown):
    pass

async def test_leak():
    asyncio.create_task(asyncio.sleep(60))

async def test_unretrieved_exception():
    asyncio.create_task(fail())

def test_coroutine_not_awaited():
    return asyncio.sleep(0)
"""


def test_each_kind_of_failure_is_reported(tmp_path: Path) -> None:
    (tmp_path / "test_sample.py").write_text(TESTS)
    plugins = ["-p", "pytest_timeout", "-p", "tests.support.async_runner"]

    result = run_process(
        [sys.executable, "-m", "pytest", *plugins, "-rA", "-vv", "--tb=no", str(tmp_path)],
        cwd=ROOT,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
    )

    for outcome, name, reason in [
        ("PASSED", "test_shared_loop", ""),
        ("FAILED", "test_assertion", "assert False"),
        ("FAILED", "test_hypothesis", "assert 1 == 0"),
        ("FAILED", "test_timeout", "TimeoutError"),
        ("FAILED", "test_coroutine_not_awaited", "async def functions are not natively supported"),
        ("ERROR", "test_teardown", "ValueError: teardown"),
        ("ERROR", "test_leak", "The test left tasks running"),
        ("ERROR", "test_unretrieved_exception", "Task exception was never retrieved"),
    ]:
        pattern = rf"^{outcome} \S*::{name}\b.*{reason}"
        assert re.search(pattern, result.out, re.MULTILINE), result.out
