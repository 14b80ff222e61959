"""The files that let the user "ci" run ``waypost`` with ``sudo`` on a machine."""

SUDOERS = """\
Defaults secure_path = /sbin:/bin:/usr/sbin:/usr/bin
ci ALL=(root) NOPASSWD: /usr/local/bin/waypost
"""
PAM = "".join(f"{step} required pam_permit.so\n" for step in ("auth", "account", "session"))
