"""Start a Celery gevent worker many times, and send tasks to it before and after it registers.

Each worker is a fork of this process, because imports are most of the cost of a start.
"""

# ruff: noqa: E402
from gevent import monkey

monkey.patch_all()

import logging
import os
import signal
import sys
from _thread import get_native_id

import celery.apps.worker
import celery.bin.celery
import celery.worker.consumer
import gevent
import gevent.event

from waypost.integrations.celery import registered

TIMEOUT_S = 60
TASKS = 5
"""The number of tasks that a worker must take after it has logged its registration."""


def run_worker() -> None:
    signal.alarm(TIMEOUT_S)  # This also ends a worker whose hub is blocked.
    app = registered(celery.Celery("shop", broker="memory://"), "orders")
    app.conf.broker_transport_options = {"polling_interval": 0.01}
    app.conf.worker_prefetch_multiplier = 0
    threads, is_registered = set(), gevent.event.Event()

    def note(record: logging.LogRecord) -> bool:
        threads.add(get_native_id())
        if "Waypost registered" in record.getMessage():
            is_registered.set()
        return True

    @app.task
    def work(left: int) -> None:
        if not left:
            # A second thread stops a worker only sometimes, so its use of a handler is a failure.
            os._exit(len(threads) - 1)
        work.delay(left - is_registered.is_set())

    celery.signals.after_setup_logger.connect(
        lambda logger, **_: logger.handlers[0].addFilter(note), weak=False
    )
    work.delay(TASKS)
    app.worker_main(["--quiet", "worker", "--pool=gevent", "--loglevel=INFO"])


for start in range(int(sys.argv[1])):
    if (child := os.fork()) == 0:
        run_worker()
        os._exit(1)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert status == 0, f"Worker {start} ended with status {status}."
