"""Registration of Celery workers.

Example::

    app = waypost.celery.registered(app, "mailer")
"""

from typing import TYPE_CHECKING

from waypost.integrations._lazy_names import lazy_names

__all__ = ["HookOptions", "registered"]

if TYPE_CHECKING:
    from waypost.integrations._options import HookOptions
    from waypost.integrations.celery._hook import registered
else:
    __getattr__ = lazy_names(__name__, registered="._hook", HookOptions=".._options")
