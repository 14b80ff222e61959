"""The base classes of the middleware in ``measured_asgi`` and ``measured_wsgi``."""

import inspect
import sys
from typing import Any

from waypost._lifecycle.hook import Hook


def is_callable_with(app: Any, *arguments: str) -> bool:
    """Return False if the signature of ``app`` rules out that number of positional arguments."""
    try:
        # A decorator may change the signature, as Werkzeug's Request.application does.
        inspect.signature(app, follow_wrapped=False).bind(*arguments)
    except ValueError:  # A compiled function may have no signature.
        return True
    except TypeError:
        return False
    return True


class AppWrapper:
    """The base class of middleware that the user's code can use in place of the application."""

    def __init__(self, app: Any) -> None:
        self._app = app

    def __getattr__(self, name: str) -> Any:
        """Forward attributes to the application, so that ``@app.get`` and ``app.state`` work."""
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._app, name)

    def __setattr__(self, name: str, value: object) -> None:
        if name.startswith("_"):
            super().__setattr__(name, value)
        else:
            setattr(self._app, name, value)

    def _picklable_app(self) -> Any:
        """Return the application, after changing its ``__qualname__`` if pickle needs that.

        Pickle finds a function by its name. After ``app = registered(app, ...)``, that name refers
        to the wrapper, so the function gets the name ``app._app``, under which pickle finds it.
        """
        app = self._app
        if inspect.isfunction(app):
            name = app.__qualname__
            holder = getattr(sys.modules.get(app.__module__), name, None)
            while isinstance(holder, AppWrapper):
                holder = holder._app
                name = f"{name}._app"
            if holder is app:
                self._app.__qualname__ = name
        return self._app


class MeasuredApp(AppWrapper):
    """An application with a ``Hook``, which has its service name and counts its requests."""

    def __init__(self, app: Any, hook: Hook) -> None:
        super().__init__(app)
        self._hook = hook
        self._service = hook.name
        self._meter = hook.meter
