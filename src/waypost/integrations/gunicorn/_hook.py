"""The hook for gunicorn's configuration file."""

from collections.abc import Callable
from typing import Any, Unpack

from waypost._base.os.threads import refuse_eventlet
from waypost._client.lifecycle.hook import Hook
from waypost.integrations._options import HookOptions, conceal_registry, validate_hook_options
from waypost.integrations._patches import automatic
from waypost.integrations._servers import patch_servers


def registered(name: str, **options: Unpack[HookOptions]) -> Callable[[Any], None]:
    """Create a gunicorn ``when_ready`` hook that registers the server.

    The server is registered once its first worker has loaded the application, and is critical while
    it has no working worker. On SIGTERM, the instance is drained before gunicorn shuts down.

    Args:
        name: The service name.
        **options: ``registry``, ``drain``, ``linger``, and the keyword arguments of
            ``Registry.register``, such as ``port``, ``host`` and ``tags``. See ``HookOptions``.

    Returns:
        The hook. To combine it with your own hook, call it with the ``server`` argument. The hook
        raises ``Invalid`` if the workers use eventlet.

    Raises:
        Invalid: The service name is malformed, or ``drain`` or ``linger`` is negative.
        TypeError: An option is unknown.
    """
    conceal_registry(options)
    validate_hook_options(name, options)

    # Constructing a ``Hook`` validates the name and the options. Only its options are needed.
    checked_options = Hook(name, options).settings.options
    # ``automatic`` holds the services that a patched server registers by itself. The entry there
    # causes the registration, and the returned function only checks the worker class.
    automatic[name] = checked_options
    patch_servers()

    def when_ready(server: Any) -> None:
        refuse_eventlet(is_selected="eventlet" in str(server.worker_class.__mro__).lower())

    return when_ready
