"""Compatibility with other registries, for teams that migrate. The core never imports it.

Each folder is an extension (see ``waypost._base.extensions``), which may import the core freely.
``agent`` also imports ``consul`` and ``xds``, and ``sync`` imports ``eureka`` and ``nacos``.
Several of them share the modules ``facts`` and ``listings``.

``_compat`` gets only fixes, and no new features.
"""
