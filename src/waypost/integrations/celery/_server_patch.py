"""Patches Celery's worker, and observes its queues and its connection to the broker."""

from importlib import import_module
from typing import Any, cast

from waypost._base.protocol.instance_address import PLACEHOLDER_PORT
from waypost._client.lifecycle.hook import Hook
from waypost._client.lifecycle.observer import Observer
from waypost._client.lifecycle.settings import hook_key
from waypost._client.lifecycle.sockets import Listening
from waypost.errors import WaypostError
from waypost.integrations._patches import automatic, warn
from waypost.integrations._servers.hooking import wrap


def install(module: Any) -> None:
    wrap(module, "WorkController.setup_instance", _setup)


def _setup(wrapped: Any, worker: Any, args: Any, kwargs: Any) -> Any:
    """Add a hook for each name from ``waypost run`` or ``waypost.instrument`` that has none.

    The worker has imported the tasks by now, so the hooks in the application's code are known.
    """
    for name, options in automatic.items():
        try:
            if hook_key(name) not in _hooked_services(worker.app):
                add_hook(worker.app, Hook(name, options, is_in_code=False))
        except WaypostError as error:
            warn(f"{name} runs under Celery, but gets no hook. {error}")
    return wrapped(*args, **kwargs)


def _hooked_services(app: Any) -> set[str]:
    return cast("set[str]", app.__dict__.setdefault("_waypost_services", set()))


def add_hook(app: Any, hook: Hook) -> None:
    """Observe each worker of an application."""
    _hooked_services(app).add(hook_key(hook.name))
    signals = import_module("celery.signals")
    observers = list[Observer]()  # This holds one observer while a worker runs, and else none.

    def starting(instance: Any, **_: object) -> None:
        if instance.app is app and not observers:
            observer = Observer(hook, "Celery")
            observers.append(observer)
            # The broker holds the tasks, so the worker needs no drain.
            observer.hold_signal = lambda: None

    def ready(sender: Any, **_: object) -> None:
        starting(sender)  # An embedded worker sends no earlier signal.
        if sender.app is not app:
            return

        for observer in observers:
            queues = [queue.name for queue in sender.task_consumer.queues]
            observer.describe(queues, {"celery": sender.hostname})
            # A worker has no socket, but an instance needs a port.
            port = hook.settings.get("port", PLACEHOLDER_PORT)
            observer.serve([Listening("", port)], protocol="")

    def stopping(**_: object) -> None:
        while observers:
            observers.pop().close()

    # Celery stops its consumer steps when it loses the broker, and starts them after reconnecting.
    class BrokerHealth(import_module("celery.bootsteps").StartStopStep):  # type: ignore[misc]
        name = f"waypost.{hook.name}"
        # Steps stop in reverse order. These steps can wait for the broker while they stop, so this
        # step must start after them.
        requires = (
            "celery.worker.consumer.control:Control",
            "celery.worker.consumer.gossip:Gossip",
            "celery.worker.consumer.heart:Heart",
        )

        def start(self, _: object) -> None:
            for observer in observers:
                observer.set_unable("")  # An empty reason means that the worker is healthy.

        def stop(self, _: object) -> None:
            for observer in observers:
                observer.set_unable("the Celery worker has lost its broker")

    app.steps["consumer"].add(BrokerHealth)
    signals.celeryd_after_setup.connect(starting, weak=False)
    signals.worker_ready.connect(ready, weak=False)
    signals.worker_shutting_down.connect(stopping, weak=False)
