"""Distinguish a crash of this process from a planned stop, so the registry can report it."""

import sys
import threading


def crash_of(error: BaseException | None) -> str:
    """Describe the exception that ends a provider, or return "" if the provider stops on purpose.

    The exception's message is left out, because it may contain a secret.
    """
    if isinstance(error, SystemExit) and error.code:
        code = error.code if isinstance(error.code, int) else 1
        return f"the program exited with code {code}"
    if isinstance(error, Exception):
        return f"the program raised {type(error).__name__[:80]}"
    return ""


def crash_at_exit() -> str:
    """Describe the uncaught exception with which this process is exiting, or return ""."""
    # An interactive session and pytest store the exceptions that they survive in the same place.
    if threading.main_thread().is_alive() or hasattr(sys, "ps1") or "pytest" in sys.modules:
        return ""
    return crash_of(getattr(sys, "last_value", None))
