"""Helpers for the operating system: forks, threads, signals, tasks, files, logs and terminals.

The client runs inside applications, so these modules also work under gevent and uWSGI.
"""
