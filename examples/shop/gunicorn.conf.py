"""The gunicorn configuration of the catalog."""

bind = "127.0.0.1:0"  # Any free port works, because consumers get it from Waypost.
threads = 4
control_socket_disable = True  # All instances would share one socket in the home directory.
