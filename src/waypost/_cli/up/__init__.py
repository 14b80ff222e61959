"""The ``waypost up`` command, which drives the replicas of ``_apps.up`` and prints their progress.

``command`` first creates the ``forks`` in which the replicas will run, and then starts the
``registry``. It starts each replica once its prerequisites are ready, and finally stops them in the
reverse order.
"""
