from waypost.integrations.urllib3 import *  # noqa: F403
