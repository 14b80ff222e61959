"""The options and the output of ``waypost up``, and the node that it runs.

``command`` forks the replicas, which inherit the ``shared_modules``, and then starts the
``registry``. It hands both to the ``Application`` of ``_apps.up``, which starts and stops the
replicas in order, and whose lines the ``printer`` shows. The registry is here because ``_apps``
must not import the server.
"""
