"""The optional gateway runs Traefik in front of the storefront, and reports its access log."""

import os
import subprocess
import sys

ADDRESS = "127.0.0.1:19080"


def main() -> None:
    # Traefik reads its settings from the environment, which keeps the token out of 'ps'.
    settings = {
        "ENTRYPOINTS_WEB_ADDRESS": ADDRESS,
        "PROVIDERS_PROVIDERSTHROTTLEDURATION": "500ms",
        "PROVIDERS_FILE_FILENAME": "routes.yml",
        "PROVIDERS_HTTP_ENDPOINT": f"{os.environ['SHOP_NODE']}/api/v1/traefik?service=storefront",
        "PROVIDERS_HTTP_HEADERS_AUTHORIZATION": f"Bearer {os.environ['SHOP_TOKEN']}",
        "PROVIDERS_HTTP_POLLINTERVAL": "1s",
        "ACCESSLOG_FORMAT": "json",
        "LOG_FILEPATH": ".run/traefik.log",
        "GLOBAL_CHECKNEWVERSION": "false",
    }
    os.environ |= {f"TRAEFIK_{name}": value for name, value in settings.items()}

    # This is 'traefik | waypost report', with Traefik as the process that receives signals.
    report = subprocess.Popen([sys.executable, "-m", "waypost", "report"], stdin=subprocess.PIPE)
    assert report.stdin is not None
    os.dup2(report.stdin.fileno(), sys.stdout.fileno())
    os.execvp("traefik", ["traefik"])


if __name__ == "__main__":
    main()
