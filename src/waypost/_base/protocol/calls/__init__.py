"""The host names, headers, destinations and settings of calls between services.

``service_hosts`` turns the host of a URL into a service. Once the caller has picked an instance
under the ``call_settings``, ``destinations`` chooses its port and its name. The request then names
the service and the address that it is meant for (see ``call_target``).
"""
