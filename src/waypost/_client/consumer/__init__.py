"""Finds services. A call by name needs only this package and those below it.

A *view* is a client's local copy of one service, or of all services. A watch keeps it current, and
it stays usable while the registry is unreachable. Two kinds of object subscribe to it. The queue of
a ``Watch`` receives each change at once. A pool, from which calls pick instances, is refreshed from
the whole view a moment after a change.

``Registry.service("orders")``, and a later change of that service, take this path:

1. ``consumer_core`` creates a ``LiveService`` (``service``), which holds a pool. ``live_views``
   finds or creates the view that it subscribes to.
2. ``view_watch`` sends the WATCH request, and decodes the node's snapshot and changes.
3. ``live_view`` merges them into its records (``view``), informs its ``subscribers``, and saves the
   result in the ``service_cache``. Without a registry, it loads that cache instead.
4. ``LiveService.refresh`` fills the pool, and leaves out the ``suspects`` that have failed.
5. A call picks from the pool, and passes each attempt to ``LiveService.begin`` and ``end``. The
   pool learns from the outcome, and ``traffic`` reports the counts to the registry.

If the registry loses its data or is restored from a backup, it lacks instances that still run.
A view holds on to them for a while, so that their providers can register again. Those that have not
returned when the hold ends are lost, and the pools still call them as suspects.

A process can be frozen, as on a serverless platform or in a sleeping laptop. ``pauses`` then makes
the next call wait until the views are current again.
"""
