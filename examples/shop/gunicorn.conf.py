"""The gunicorn configuration of the catalog."""

threads = 4
control_socket_disable = True  # All instances would share one socket in the home directory.
