"""A gunicorn configuration that lets gevent patch the master."""

from gevent import monkey

monkey.patch_all()

import waypost  # noqa: E402

when_ready = waypost.gunicorn.registered("orders")
