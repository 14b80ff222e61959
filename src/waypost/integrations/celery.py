"""Registration of Celery workers.

Example::

    app = waypost.celery.registered(app, "mailer")
"""

from importlib import import_module
from typing import Any, Final, TypeVar, Unpack

from waypost.integrations._inbound.server_registration import ServerRegistration
from waypost.integrations._options import HookOptions

__all__ = ["HookOptions", "registered"]

DISCARD_PORT: Final = 9
"""The port to register for a Celery worker, which does not listen on any port.

Port 9 belongs to the Discard Protocol, so it is a harmless placeholder.
"""
_App = TypeVar("_App")


def registered(app: _App, name: str, **options: Unpack[HookOptions]) -> _App:
    """Register each worker of a Celery application while it is consuming tasks.

    A worker's queues are added to its tags, and ``meta["celery"]`` holds its node name. Processes
    that only send tasks are not registered.

    Args:
        app: The Celery application.
        name: The service name.
        **options: ``registry``, and the keyword arguments of ``Registry.register``, such as
            ``tags``. The port defaults to the placeholder 9. See ``HookOptions``.

    Returns:
        The same application.

    Raises:
        Invalid: The service name is malformed, or ``drain`` or ``linger`` is negative.
        TypeError: An option is unknown.
    """
    signals = import_module("celery.signals")
    options.setdefault("port", DISCARD_PORT)
    registration = ServerRegistration(name, None, options)

    def ready(sender: Any, **_: object) -> None:
        if sender.app is app:
            queues = [queue.name for queue in sender.task_consumer.queues]
            registration.details["tags"] = [*options.get("tags", ()), *queues]
            registration.details["meta"] = {
                "celery": sender.hostname,
                **(options.get("meta") or {}),
            }
            registration.start()

    def stopping(**_: object) -> None:
        registration.stop(drain=False)

    signals.worker_ready.connect(ready, weak=False)
    signals.worker_shutting_down.connect(stopping, weak=False)
    return app
