"""The step before a deploy with ``--from``, which puts a release and its variables on the machines.

``Shipment`` in ``shipment`` runs in the user's command, and sends requests to each machine's
``Receiver`` (``receiver``), which runs as root:

1. ``variables`` decides which variables each machine gets.
2. ``selection`` chooses and hashes the project's files, which gives the release its name.
3. ``copying`` sends the files that a machine lacks, where ``releases`` puts them into a new folder.
4. ``build`` runs the file's build command in that folder.
5. The usual deploy runs on the folder, and the machines then delete their old releases.
"""
