"""Registration of Celery workers, and lanes for their tasks.

Example::

    app = waypost.celery.registered(app, "mailer")
"""

from typing import TYPE_CHECKING

from waypost.integrations._lazy_names import lazy_names

__all__ = ["HookOptions", "registered", "sends_to"]

if TYPE_CHECKING:
    from waypost.integrations._options import HookOptions
    from waypost.integrations.celery._hook import registered, sends_to
else:
    __getattr__ = lazy_names(
        __name__, registered="._hook", sends_to="._hook", HookOptions=".._options"
    )
