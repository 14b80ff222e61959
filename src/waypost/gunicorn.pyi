from waypost.integrations.gunicorn import *  # noqa: F403
