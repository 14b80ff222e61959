"""Registration of gunicorn servers.

Add this line to the gunicorn configuration file::

    when_ready = waypost.gunicorn.registered("orders")

The master process holds the registration, so the instance survives worker restarts.
"""

from typing import TYPE_CHECKING

from waypost.integrations._lazy_names import lazy_names

__all__ = ["HookOptions", "registered"]

if TYPE_CHECKING:
    from waypost.integrations._options import HookOptions
    from waypost.integrations.gunicorn._hook import registered
else:
    __getattr__ = lazy_names(__name__, registered="._hook", HookOptions=".._options")
