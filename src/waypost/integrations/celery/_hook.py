"""The functions that add a hook or lanes to a Celery application."""

from typing import TypeVar, Unpack

from waypost._calls.balancer import Balancer, router_of
from waypost._os.concealed import conceal
from waypost._serving.hook import Hook
from waypost.integrations._options import HookOptions, checked_options, conceal_registry
from waypost.integrations.celery._lanes import mark_published_tasks
from waypost.integrations.celery._server_patch import add_hook
from waypost.model import validate_service

_App = TypeVar("_App")


def sends_to(app: _App, name: str, *, registry: str | None = None) -> _App:
    """Send the marked tasks of a Celery application to the lanes of a service's workers.

    Use this function for workers that have another application. A marked task goes to a worker in
    its lane if one consumes the task's queue, and otherwise to the ordinary workers. Sending it
    raises ``Denied`` or ``Unavailable`` if the service cannot be resolved. Unmarked tasks do not
    need the registry.

    Args:
        app: The Celery application that sends the tasks.
        name: The service name of the workers.
        registry: The address or connection string of the registry. Defaults to ``$WAYPOST``.

    Returns:
        The same application.

    Raises:
        Invalid: The service name is malformed.
    """
    registry = conceal(registry)
    validate_service(name)
    mark_published_tasks(app, name, router_of(Balancer(registry)))
    return app


def registered(app: _App, name: str, **options: Unpack[HookOptions]) -> _App:
    """Register each worker of a Celery application while it is consuming tasks.

    A worker's queues are added to its tags, and ``meta["celery"]`` holds its node name. Processes
    that only send tasks are not registered. A worker is critical while it has no connection to its
    broker.

    A worker in a lane consumes ``QUEUE~LANE`` instead of each of its queues. This function includes
    ``sends_to``, so the application's marked tasks reach that worker.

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
    add_hook(app, Hook(name, checked_options(name, options)))
    return app
