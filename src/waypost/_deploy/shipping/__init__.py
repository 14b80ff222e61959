"""The step before a deploy with ``--from``, which puts a release and its variables on the machines.

These modules run in the user's command:

- ``shipment`` runs the step, and then the usual deploy.
- ``selection`` chooses the project's files with the help of ``git``, and ``copying`` sends them.

These run as root on each machine:

- ``receiver`` serves the command's requests.
- ``releases`` creates and deletes the release folders, and ``build`` runs the build in one.

Both sides use ``variables``, which decides which variables a machine needs.
"""
