"""Registration of Celery workers.

Example::

    app = waypost.celery.registered(app, "mailer")
"""

lazy from waypost.integrations._options import HookOptions
lazy from waypost.integrations.celery._hook import registered

__all__ = ["HookOptions", "registered"]
