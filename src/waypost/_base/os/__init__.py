"""Helpers for the operating system: forks, threads, signals, tasks, files, logs and terminals.

The client runs inside applications, so these modules also work under gevent and uWSGI. A client
opens on the event loop in ``client_thread``, which ``threads`` runs on a real thread and ``forks``
pauses during a fork. Its background work runs as ``tasks``, and logs through ``safe_logging``.
"""
