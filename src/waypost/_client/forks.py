"""Runs callbacks in forked child processes, including the workers of uWSGI.

uWSGI forks in C and by default runs no ``os.register_at_fork`` callback. It calls
``uwsgi.post_fork_hook`` instead.
"""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any


def running_uwsgi() -> Any:
    """Return the API module of uWSGI, or None if uWSGI does not run this process."""
    uwsgi = sys.modules.get("uwsgi")
    return uwsgi if hasattr(uwsgi, "worker_id") else None


def after_uwsgi_fork(callback: Callable[[], object]) -> None:
    """Call a function in each process that uWSGI starts, after the ``after_fork`` callbacks.

    Without a master, the first worker is the original process, which also calls the function.
    """
    # Importing uwsgidecorators replaces the hook, so do not leave the import to the application.
    # The module raises a plain Exception if uWSGI has no master.
    with suppress(Exception):
        import_module("uwsgidecorators")
    uwsgi = running_uwsgi()
    earlier = getattr(uwsgi, "post_fork_hook", lambda: None)

    def hook() -> None:
        _run_callbacks()  # The application's own hooks may use a client.
        earlier()
        callback()

    uwsgi.post_fork_hook = hook


def after_fork(callback: Callable[[], object]) -> None:
    """Call a function once in each forked child, before the child runs application code."""
    _callbacks.append(callback)


def _run_callbacks() -> None:
    global _pid  # noqa: PLW0603
    if _pid != os.getpid():
        _pid = os.getpid()
        for callback in _callbacks:
            callback()


_callbacks: list[Callable[[], object]] = []
_pid = os.getpid()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_run_callbacks)
if running_uwsgi():
    after_uwsgi_fork(lambda: None)
