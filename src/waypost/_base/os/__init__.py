"""Helpers for the operating system: forks, threads, signals, tasks, files, logs and terminals.

The client runs inside applications, so these modules also work under gevent and uWSGI. A client
opens on the event loop in ``client_thread``, which ``threads`` runs on a real thread and ``forks``
pauses during a fork. Its background work runs as ``tasks``, and logs through ``safe_logging``.

A *hub* is the event loop that gevent creates for each thread that uses it, and that runs the
greenlets. An *internal fault* is an unexpected exception in Waypost's own code.
"""
