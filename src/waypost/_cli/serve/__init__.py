"""The ``waypost serve`` command, which runs a registry node.

1. ``config`` fills in the options from ``waypost.toml`` and the environment. With ``--install``, it
   hands them to ``install``, which checks them and lets ``_apps.deploy.node_install`` start the
   node under systemd instead.
2. ``command`` turns them into a ``ServerConfig``. ``options`` parses those of the APIs, ``access``
   decides whether the node must be secured, and ``state_folder`` has the default data directory.
3. ``command`` starts the ``Server``, prints its addresses, and stops it on a signal.
"""
