"""The reference of the error codes and exit codes."""

import re
from collections.abc import Iterator
from types import ModuleType

from docgen.reference.markdown import code, paragraphs, prose, table
from waypost import errors
from waypost._cli import exits
from waypost._server.api.http_server import errors as http_errors
from waypost._server.api.rest import errors as rest_errors
from waypost.errors import WaypostError

_EXIT_CODE = re.compile(r"^ {4}(\d+) +(.*(?:\n {5,}.*)*)", re.MULTILINE)


def page() -> Iterator[str]:
    """Yield the blocks of the page."""
    yield "# Errors"
    yield (
        "Every error has a stable code, and a message that states the problem and the fix. Python "
        "raises a subclass of `waypost.WaypostError`, the [HTTP API](http.md#errors) returns a "
        "problem document, and a command prints the message and sets its [exit code](#exit-codes)."
    )
    yield "## Error codes"
    for kind in _kinds(errors):
        error = kind("")
        parent = kind.__bases__[0].__name__
        yield f"### {kind.code}"
        yield " ".join(_meaning_and_fix(kind))
        yield (
            f"- Exception: `waypost.errors.{kind.__name__}`, a subclass of `{parent}`\n"
            f"- HTTP status: {http_errors.status_of(error)}\n"
            f"- Exit code: {exits.exit_code_of(error)}\n"
            f"- Retryable: {'yes' if kind.retryable else 'no'}"
        )
    yield "## HTTP-only error codes"
    yield table(("Code", "Status", "Meaning", "Fix"), _http_rows())
    yield "## Exit codes"
    yield table(
        ("Code", "Meaning"),
        ((number, prose(text)) for number, text in _EXIT_CODE.findall(exits.__doc__ or "")),
    )
    yield "`waypost run -- CMD` and `waypost lock NAME -- CMD` exit with the exit code of `CMD`."


def _kinds(*modules: ModuleType) -> list[type[WaypostError]]:
    """Return the errors that the modules define with a code of their own, sorted by code."""
    kinds = (
        kind
        for module in modules
        for kind in vars(module).values()
        if isinstance(kind, type) and kind.__module__ == module.__name__
        if issubclass(kind, WaypostError) and kind is not WaypostError and "code" in vars(kind)
    )
    return sorted(kinds, key=lambda kind: kind.code)


def _meaning_and_fix(kind: type[WaypostError]) -> list[str]:
    texts = paragraphs(kind.__doc__)
    assert len(texts) == 2, f"The docstring of {kind.__name__} needs a problem and a fix."
    return list(map(prose, texts))


def _http_rows() -> Iterator[tuple[str, ...]]:
    for kind in _kinds(http_errors, rest_errors):
        # The constructors differ, and the status depends only on the class.
        status = http_errors.status_of(kind.__new__(kind))
        yield code(kind.code), str(status), *_meaning_and_fix(kind)
    bug = rest_errors.problem_of(Exception())
    yield code(bug.code), str(bug.status), "The node has a bug.", "See its log for details."
