"""Finds services. A call by name needs only this package and those below it.

``consumer_core`` owns the components. The other modules fall into these groups:

- Views: ``live_views`` owns a ``live_view`` for each watched service, which ``view_watch`` keeps up
  to date. Their parts are ``view``, ``view_age``, ``view_context``, ``view_roles``, ``view_saver``,
  ``view_subscribers``, ``staged_routing``, ``refresh_scheduler``, ``hold_timer``, ``catch_up`` and
  ``node_progress``.
- Frozen processes: ``pauses`` detects that the process was frozen, and brings the views up to date
  with ``round_trips``. ``freshness`` makes the users of a service wait for that.
- Users of a view: ``watch`` yields its changes. ``service`` picks from its instances, with the help
  of ``service_tls``, and ``service_handle`` is the public interface to it.
- Silent instances: ``suspects`` decides which of them get calls. It uses ``suspect_records``,
  ``suspect_probes``, ``failed_connections`` and ``lost_instances``.
- The cache: ``service_cache`` stores a ``cached_service`` for each service.
- Traffic reports: ``service_traffic`` counts attempts, and ``traffic`` sends the counts under the
  name from ``consumer_name``.
- Mutual TLS: ``certificate`` renews the client's certificate, which ``credential_cache`` stores.
"""
