"""Cache the instances of remote sites, and resolve service names across sites.

A node keeps a copy of each remote site's catalog (``site``), which is not written to the log. A new
node waits a while for a site's first copy (``is_awaited``). The instances of a disconnected site
are stale, and carry ``AS_OF_KEY`` in their metadata.

``lookup`` chooses the sites that serve a name. ``all_sites`` presents the results as one catalog,
and ``merged_watches`` keeps the watchers up to date. See also ``docs/how-to/sites.md``.
"""
