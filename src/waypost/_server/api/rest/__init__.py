"""The HTTP door: JSON, server-sent events, metrics and a page for people.

Reading order: ``routes`` (what is served), ``handlers`` (what each does), ``bodies`` (what goes
over the wire), ``door`` (from a request to its handler).  ``docs/http.md`` tells it to users.
"""
