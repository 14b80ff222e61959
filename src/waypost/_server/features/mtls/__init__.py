"""Mutual TLS between services: sign the certificates, and tell each service who may call it.

``waypost mtls`` enforces it for a service in these steps:

1. Callers and inbound proxies get their certificates from ``sign`` in ``service_certificates``.
2. The inbound proxy of each instance polls ``ServiceProtection.poll`` in ``protection`` for its
   admission, the list of the identities that may call it. It also reports the callers that it has
   seen, which ``inbound_reports`` keeps and relays to the other nodes.
3. ``ServiceProtection.handle`` receives the command's request. ``refusal_of`` refuses it if the
   reports show a caller that would be cut off. Otherwise, the setting is written to the log.
4. The polls return the enforced admission, and the next ones confirm it. Once all proxies have,
   ``state_of`` shows the service as enforced.

``inbound_reports`` also finds the problems, such as ``MtlsUnconfirmed``. An instance that has left
the catalog without having stopped counts as lost, and may still serve. ``design/mtls.md`` has the
design.

The parts in other layers:

- ``_base/protocol/access/``: ``mutual_tls.py`` has the messages, the names and a certificate's
  lifetime. ``certificates.py`` builds a certificate, and ``holder_certificates.py`` ties it to one
  machine.
- ``catalog/routing/rules.py`` stores the setting, and refuses an instance without a proxy.
- ``api/native/service_requests.py`` receives all three requests. There is no REST route.
- ``_client/consumer/certificate.py`` renews a certificate, and ``_client/calls/mutual_tls.py``
  uses it for calls.
- ``_cli/mtls.py`` is the command.
- ``_apps/proxy/inbound/`` is the inbound proxy, whose ``admission.py`` polls and admits callers.
  ``_apps/run/mtls.py`` starts it, and ``_apps/deploy/enforcement.py`` waits for the confirmations.
"""
