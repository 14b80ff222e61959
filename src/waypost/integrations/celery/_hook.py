"""The function that adds a hook to a Celery application."""

from typing import Unpack

from waypost._client.lifecycle.hook import Hook
from waypost.integrations._options import HookOptions, conceal_registry, effective_options
from waypost.integrations.celery._server_patch import add_hook


def registered[App](app: App, name: str, **options: Unpack[HookOptions]) -> App:
    """Register each worker of a Celery application while it is consuming tasks.

    A worker's queues are added to its tags, and ``meta["celery"]`` holds its node name. Processes
    that only send tasks are not registered. A worker is critical while it has no connection to its
    broker.

    Args:
        app: The Celery application.
        name: The service name.
        **options: ``registry``, and the keyword arguments of ``Registry.register``, such as
            ``tags``. The port defaults to the placeholder 9. See ``HookOptions``.

    Returns:
        The same application.

    Raises:
        Invalid: The service name is malformed, ``drain`` or ``linger`` is negative, or the worker
            uses eventlet.
        TypeError: An option is unknown.
    """
    conceal_registry(options)
    add_hook(app, Hook(name, effective_options(name, options)))
    return app
