"""Keep a dead instance out while another service has its address.

A check passes for any program that listens at its target. A *takeover* is the registration of an
address by another service, the *taker*, after the instance there has refused connections. The
instance then gets a *hold*, which is a critical manual check. A hold is ordinary replicated state,
so it survives restarts and elections, every API shows it, and it works whoever probes the target.

``refusals`` notices the registrations that may be takeovers. ``places`` compares addresses, and
``sharing`` tells a takeover from an address that is shared on purpose. ``holds`` defines the check,
and ``guard`` adds, removes and reports it.
"""
