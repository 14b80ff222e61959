"""Pytest plugin that collects the tests once, and runs them in ``--forks`` forked processes.

Each worker of pytest-xdist imports and collects all tests again. Together with its messages, that
would be a sixth of the CPU time of the unit tests. Forking is safe only on Linux, and only if no
test module starts a thread or opens a connection when it is imported.

A worker runs one module at a time, and sends the reports of each test to the main process.
"""

import gc
import itertools
import os
import threading
import traceback
import warnings
from collections import deque
from multiprocessing.connection import Pipe, wait
from typing import Any

import pytest
from _pytest.runner import runtestprotocol
from _pytest.unraisableexception import collect_unraisable

from tests.support.network_guard.plugin import open_log


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--forks", type=int, default=0, help="Run the tests in this many processes.")


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    """Run the tests in workers, unless pytest only has to report on the collection."""
    option = session.config.option
    if not option.forks or option.collectonly or option.usepdb or session.testsfailed:
        return None
    if threading.active_count() > 1:
        raise pytest.UsageError("A test module started a thread on import. Start it in a fixture.")
    groups = itertools.groupby(range(len(session.items)), lambda at: session.items[at].path)
    modules = deque(list(indexes) for _, indexes in groups)
    workers: list[_Worker] = []
    gc.collect()
    gc.freeze()  # A collection in a worker would otherwise copy all shared memory.
    try:
        while modules and len(workers) < option.forks:
            workers.append(_Worker(session, workers))
            workers[-1].assign(modules.popleft())
        while busy := {worker.pipe: worker for worker in workers if worker.pending}:
            for pipe in wait(busy):
                worker = busy[pipe]
                worker.report_next()
                if modules and not worker.pending:
                    worker.assign(modules.popleft())
            if reason := session.shouldfail or session.shouldstop:
                raise session.Failed(reason)
    finally:
        for worker in workers:
            worker.pipe.close()
        statuses = [os.waitpid(worker.pid, 0)[1] for worker in workers]
    if any(statuses):
        raise session.Failed("A worker failed after its last test. See the traceback above.")
    return True


class _Worker:
    """The main process's handle for a worker. The worker exits when its pipe is closed."""

    def __init__(self, session: pytest.Session, others: list[_Worker]) -> None:
        self._session = session
        self.pending: deque[pytest.Item] = deque()
        self.pipe, child_pipe = Pipe()
        temporary = vars(session.config)["_tmp_path_factory"]
        folder = temporary.mktemp("worker")
        # In a multiprocessing.Process, the server hooks would take pytest for their supervisor.
        self.pid = os.fork()
        if self.pid == 0:
            try:
                for worker in (self, *others):
                    worker.pipe.close()
                temporary._basetemp = folder
                _Runner(session, child_pipe).serve()
                os._exit(0)
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(1)
        child_pipe.close()

    def assign(self, indexes: list[int]) -> None:
        self.pending.extend(self._session.items[at] for at in indexes)
        self.pipe.send(indexes)

    def report_next(self) -> None:
        """Receive the reports of one test, and pass them to the other plugins."""
        item, config = self.pending.popleft(), self._session.config
        try:
            reports = self.pipe.recv()
        except EOFError, ConnectionError:
            pytest.exit(f"A worker crashed in {item.nodeid}.", pytest.ExitCode.TESTS_FAILED)
        for data in reports:
            report = config.hook.pytest_report_from_serializable(config=config, data=data)
            config.hook.pytest_runtest_logreport(report=report)


class _Runner:
    """The plugin that runs tests inside a worker."""

    def __init__(self, session: pytest.Session, pipe: Any) -> None:
        self._session, self._config, self._pipe = session, session.config, pipe

    def serve(self) -> None:
        # The inherited files would mix the output and the blocked traffic of all workers.
        capture: Any = self._config.pluginmanager.get_plugin("capturemanager")
        capture.stop_global_capturing()
        capture.start_global_capturing()
        capture.suspend_global_capture()
        open_log(self._config)
        self._config.pluginmanager.register(self)
        try:
            while True:
                items = [self._session.items[at] for at in self._pipe.recv()]
                for item, following in itertools.zip_longest(items, items[1:]):
                    self._config.hook.pytest_runtest_protocol(item=item, nextitem=following)
        except EOFError, ConnectionError, KeyboardInterrupt:
            self._session._setupstate.teardown_exact(None)
        gc.collect()  # As at the end of a session, report the leaks of the last tests.
        with warnings.catch_warnings(action="error"):
            collect_unraisable(self._config)

    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> bool:
        serialize = self._config.hook.pytest_report_to_serializable
        reports = runtestprotocol(item, log=False, nextitem=nextitem)
        self._pipe.send([serialize(config=self._config, report=report) for report in reports])
        return True
