"""The Netflix Eureka REST API, in JSON and XML.

``app`` has the routes and handlers. ``catalog_view`` builds the responses to reads, using
``application_view``, ``delta`` and ``encoding``. ``xml`` is the XML codec. The format of a single
instance is defined in ``bodies``, and ``instances`` and ``statuses`` translate it for Waypost.
``view_selector`` chooses a client's catalog view, and ``status_overrides`` overrides statuses.
"""

from waypost._extensions import Extension

EXTENSION = Extension("Eureka", listener="listener:EurekaListener", path="eureka")
