from waypost.integrations.wsgi import *  # noqa: F403
