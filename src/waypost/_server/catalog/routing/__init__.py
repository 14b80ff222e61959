"""The commands about routing rules and call settings.

``rules`` stores the rules and announces their changes. When a new version registers, it asks
``rollouts`` for the next rule.
"""
