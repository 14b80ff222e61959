from waypost.integrations.asgi import *  # noqa: F403
