"""Registration of Celery workers, and lanes for their tasks.

Example::

    app = waypost.celery.registered(app, "mailer")
"""

from importlib import import_module
from typing import Any, TypeVar, Unpack, cast

from waypost._protocol.concealed import conceal
from waypost._protocol.instance_address import PLACEHOLDER_PORT
from waypost.integrations._celery_lanes import mark_published_tasks, serve_in_lane
from waypost.integrations._inbound.own_address import Listening
from waypost.integrations._inbound.server_registration import ServerRegistration
from waypost.integrations._options import HookOptions, conceal_registry, with_defaults
from waypost.integrations._outbound.balancer import Balancer, router_of
from waypost.model import split_lane, validate_service

__all__ = ["HookOptions", "registered", "sends_to"]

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
    signals = import_module("celery.signals")
    options = with_defaults(name, options)
    options.setdefault("port", PLACEHOLDER_PORT)
    registration = ServerRegistration(name, None, options, protocol="")
    service, lane = split_lane(registration.name)
    sends_to(app, service, registry=options.get("registry"))
    serve_in_lane(app, lane.lower())
    found: Listening | str = "the Celery worker is not consuming tasks. Check its broker."

    def starting(instance: Any, **_: object) -> None:
        if instance.app is app:
            registration.start(lambda: found)

    def ready(sender: Any, **_: object) -> None:
        nonlocal found
        if sender.app is app:
            queues = [queue.name for queue in sender.task_consumer.queues]
            registration.details["tags"] = [*options.get("tags", ()), *queues]
            registration.details["meta"] = {
                "celery": sender.hostname,
                **(options.get("meta") or {}),
            }
            found = Listening("", options.get("port", PLACEHOLDER_PORT))
            registration.start(lambda: found)  # An embedded worker sends no earlier signal.

    def stopping(**_: object) -> None:
        registration.stop(drain=False)

    # Celery stops its consumer steps when it loses the broker, and starts them after reconnecting.
    class BrokerHealth(import_module("celery.bootsteps").StartStopStep):  # type: ignore[misc]
        name = f"waypost.{registration.name}"
        # Steps stop in reverse order. These steps can wait for the broker while they stop, so this
        # step must start after them.
        requires = (
            "celery.worker.consumer.control:Control",
            "celery.worker.consumer.gossip:Gossip",
            "celery.worker.consumer.heart:Heart",
        )

        def start(self, _: object) -> None:
            registration.why_unable = lambda: ""

        def stop(self, _: object) -> None:
            registration.why_unable = lambda: "the Celery worker has lost its broker"

    cast("Any", app).steps["consumer"].add(BrokerHealth)
    signals.celeryd_after_setup.connect(starting, weak=False)
    signals.worker_ready.connect(ready, weak=False)
    signals.worker_shutting_down.connect(stopping, weak=False)
    return app
