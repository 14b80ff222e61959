"""An app with two service names, whose hooks run twice, as in a module that is imported twice."""

from shop.asgi import app

import waypost

for name in ["orders", "billing"] * 2:
    waypost.asgi.registered(app, name)
