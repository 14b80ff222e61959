from waypost.integrations.requests import *  # noqa: F403
