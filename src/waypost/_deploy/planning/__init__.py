"""The part of ``waypost deploy`` that runs on the user's side, and sends requests to machines.

``coordinator`` has the course of a whole deploy. ``fleet`` locks and surveys the machines, and
``record`` reads the application's history, to which ``adoption`` adds that of an early build.
``plan`` turns both into one step for each program, whose versions ``versioning`` names, and
``schedule`` decides when a step begins.

``release`` performs a step, ``reporting`` shows it, and ``record_writer`` records it. ``trials``
watches the new versions, ``call_checks`` the calls of those without a canary, and ``health_checks``
the accepted ones. ``withdrawal`` ends a deploy that has failed.
"""
