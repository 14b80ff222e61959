"""The Netflix Eureka REST API, in JSON and XML.

``app`` has the routes and handlers. For a registration, ``encoding`` reads the body, ``bodies``
parses it as an ``InstanceInfo``, and ``instances`` and ``statuses`` translate that for Waypost. For
a read, ``catalog_view`` assembles the response from one cached ``application_view`` per service.

Eureka's applications are Waypost's services, and its regions are Waypost's sites. As in Eureka, an
instance reports its own status, which an operator can override, and a client can fetch a delta with
the changes of the last three minutes.
"""

from waypost._base.extensions import Extension

EXTENSION = Extension("Eureka", listener="listener:EurekaListener", path="eureka")
