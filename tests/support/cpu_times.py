"""Pytest plugin that lists the CPU time of each test file, if ``--cpu-times`` is passed.

The time includes fixtures, and the child processes that have been waited for.
"""

import os
from collections import Counter
from collections.abc import Generator
from typing import Any

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cpu-times", action="store_true", help="List the CPU time of each file.")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.cpu_times:
        config.pluginmanager.register(_CpuTimes())


class _CpuTimes:
    def __init__(self) -> None:
        self._began_s = 0.0
        self._by_file = Counter[str]()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        self._began_s = sum(os.times()[:4])

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, Any, Any]:
        report = yield  # The report carries the time from a worker to the main process.
        report.cpu_s = sum(os.times()[:4]) - self._began_s
        return report

    def pytest_runtest_logreport(self, report: Any) -> None:
        if report.when == "teardown":
            self._by_file[report.fspath] += report.cpu_s

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        terminalreporter.section(f"{self._by_file.total():.0f} s of CPU time")
        for file, cpu_s in self._by_file.most_common():
            terminalreporter.line(f"{cpu_s:7.1f} s  {file}")
