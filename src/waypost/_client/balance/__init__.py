"""Client-side load balancing, which picks an instance for each call and learns from the outcome.

A *pool* (``ServicePool``) balances one service for one consumer. It tracks each instance as an
*endpoint*: the record, with this consumer's statistics about it. As in Envoy, a policy chooses
among the endpoints, and an outlier, which fails more often or responds more slowly than its peers,
is ejected until a set time. An endpoint's *share* is the fraction of its normal traffic that it
gets, which an ejection, overload, slow start or another zone reduces.

The three steps of a pool are all in ``pool``:

1. ``replace`` takes the service's records, and selects the endpoints that may get calls
   (``membership``). ``routing`` puts each version into a ``group``, and ``shares`` sets the shares.
2. ``pick`` chooses a version, and then asks the policy of its group. The default policy is in
   ``least_response_time``, and the others are in ``policy``. A call with an affinity key passes the
   key's hash as ``digest``, and uses ``affinity``.
3. ``learn`` takes the outcome. It updates the ``latency`` estimate, and ``outlier_detector``
   decides on an ejection, by the rules in ``outliers`` and ``overload``.

``retries`` decides how a call continues after a failure, within the ``budget``. ``load_weights``
runs in the registry. ``waypost.balance`` is the public part.

The package performs no I/O. Its clock and random numbers are injected, so simulations run the same
code.
"""
