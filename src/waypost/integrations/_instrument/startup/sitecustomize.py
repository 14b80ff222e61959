"""Instruments each Python process under ``waypost run``, which puts this directory on PYTHONPATH.

Any interpreter may run this file, so its syntax is also valid in Python 2.7.
"""

# pyright: reportTypeCommentUsage=false

import os
import sys


def _run_next():
    # type: () -> None
    """Run the ``sitecustomize`` that this one hides, and let it take this one's place."""
    here = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [path for path in sys.path if os.path.abspath(path) != here]

    own = sys.modules.pop("sitecustomize")
    try:
        __import__("sitecustomize")
    except ImportError as error:
        if getattr(error, "name", "sitecustomize") != "sitecustomize":
            raise
    finally:
        sys.modules.setdefault("sitecustomize", own)
        _instrument()  # Afterward, because the other file may add Waypost to sys.path.


def _instrument():
    # type: () -> None
    try:  # An older Python may have Waypost 1.1, which still works.
        from waypost.integrations._instrument.program import instrument_program

        instrument_program()
    except Exception as error:
        _report(error)


def _report(error):
    # type: (Exception) -> None
    is_too_old = sys.version_info < (3, 15)
    is_absent = is_too_old or getattr(error, "name", "") == "waypost"
    if is_absent and os.environ.get("_WAYPOST_OPTIONAL"):
        return  # The program calls no service by name.
    if os.environ.get("_WAYPOST_WARNED") == sys.executable:
        return
    os.environ["_WAYPOST_WARNED"] = sys.executable  # Workers do not repeat the warning.

    if is_too_old:
        sys.stderr.write(
            "waypost: Calls by name and hooks need Python 3.15, so %s (Python %d.%d) can call "
            "services only through upstreams.\n" % ((sys.executable,) + sys.version_info[:2])  # noqa: RUF005
        )
    else:
        sys.stderr.write(
            "waypost: %s cannot load Waypost (%s), so it runs without hooks and can call services "
            "only through upstreams. For calls by name, install Waypost for it.\n"
            % (sys.executable, error)
        )


if __name__ == "sitecustomize":
    _run_next()
