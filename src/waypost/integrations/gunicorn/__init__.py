"""Registration of gunicorn servers.

Add this line to the gunicorn configuration file::

    when_ready = waypost.gunicorn.registered("orders")

The master process holds the registration, so the instance survives worker restarts.
"""

lazy from waypost.integrations._options import HookOptions
lazy from waypost.integrations.gunicorn._hook import registered

__all__ = ["HookOptions", "registered"]
