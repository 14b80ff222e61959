"""Registers gunicorn, in its configuration: ``when_ready = waypost.gunicorn.registered("orders")``.

The master holds the registration, so it stays while workers are replaced.
"""

import mmap
import os
import re
from collections.abc import Callable
from typing import Any, Unpack

from waypost._client.desired_state import HOST_TO_FIND
from waypost._client.registration import made_up_id
from waypost._client.thread import has_green_threads
from waypost.errors import Invalid
from waypost.integrations._inbound.load_meter import LoadMeter
from waypost.integrations._inbound.measured_apps import MeasuredAsgi, MeasuredWsgi
from waypost.integrations._inbound.own_address import Listening
from waypost.integrations._inbound.server_registration import (
    ServerRegistration,
    registered_by_master,
)
from waypost.integrations._inbound.stop_signal import StopSignal
from waypost.integrations._options import HookOptions
from waypost.model import Instance

__all__ = ["HookOptions", "registered"]


def registered(name: str, **options: Unpack[HookOptions]) -> Callable[[Any], None]:
    """Make the hook ``when_ready``; a hook of your own can call it with its argument.

    The server is registered once its first worker has started the application.  ``options`` are
    those of ``waypost.asgi.registered``.
    """
    meter = LoadMeter()
    registration = ServerRegistration(name, meter, options)
    registered_by_master.add(name)

    def when_ready(server: Any) -> None:
        if has_green_threads():  # greenlets survive a fork, so workers would register
            raise Invalid(
                "when_ready: gevent has patched gunicorn's master: leave that to its workers, "
                "without --preload, or use 'waypost register -- gunicorn ...' instead of this hook",
                field="when_ready",
            )
        # With reuse_port, only the workers have sockets.
        names = [each.getsockname() for each in server.LISTENERS] or server.cfg.address
        places = [Listening.at(each, bool(server.cfg.is_ssl)) for each in names]
        found = next((each for each in places if each.port), places[0])
        if not (port := options.get("port", found.port)):
            raise Invalid(
                "port: gunicorn listens on none: give port=, that of its proxy", field="port"
            )
        registration.details.setdefault(
            "id", made_up_id(Instance(name, "", found.host or HOST_TO_FIND, port))
        )
        has_worker = mmap.mmap(-1, 1)  # memory that forked workers share

        def started() -> None:
            registration.report_only()
            has_worker[0] = 1

        def load(load_app: Callable[[], Any] = server.app.wsgi) -> Any:
            """Each worker calls this, of whatever class it is, also after a reload."""
            app = load_app()
            if server.pid == os.getpid():  # with preload_app
                return app
            is_asgi = re.search("asgi|uvicorn", str(server.worker_class.__mro__), re.IGNORECASE)
            if is_asgi and getattr(server.cfg, "asgi_lifespan", "") != "off":
                return MeasuredAsgi(app, meter, started)
            started()
            return app if is_asgi else MeasuredWsgi(app, meter)

        server.app.wsgi = load
        StopSignal(lambda: registration.stop(drain=True)).hold()
        registration.start(lambda: found if has_worker[0] else None)

    return when_ready
