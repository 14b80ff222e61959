"""A server's patch finds the hooks in code of its application, through any middleware."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from werkzeug.middleware.proxy_fix import ProxyFix

from waypost._client.lifecycle.hook import Hook, hooks_in
from waypost._client.lifecycle.middleware import MeasuredWsgi

pytestmark = pytest.mark.slow

WRAPPERS: dict[str, Callable[[Any], Any]] = {
    "attribute": ProxyFix,
    "method": lambda app: ProxyFix(app).__call__,
    "table": lambda app: DispatcherMiddleware(print, {"/shop": app}),
    "partial": partial,
    "closure": lambda app: lambda environ: app(environ, print),
    "global": lambda app: eval("lambda *arguments: app(*arguments)", {"app": app}),
}


@pytest.mark.parametrize("kind", WRAPPERS)
def test_hook_is_found_below_middleware(kind: str) -> None:
    hook = Hook("orders", {})

    assert hooks_in(WRAPPERS[kind](MeasuredWsgi(print, hook))) == [hook]


def test_hook_of_another_application_is_not_found() -> None:
    other: Any = MeasuredWsgi(print, Hook("orders", {}))

    assert not hooks_in(eval("lambda: None", {"other": other}))
    assert not hooks_in(Starlette(routes=[Mount("/other", other)]))
