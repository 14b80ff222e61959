"""The Netflix Eureka REST API, in JSON and XML.

``app`` has the routes and handlers, ``catalog_view`` renders the catalog, and ``xml`` is the XML
codec. The format of a single instance is defined in ``bodies``.
"""

from waypost._extensions import Extension

EXTENSION = Extension("Eureka", listener="listener:EurekaListener", path="eureka")
