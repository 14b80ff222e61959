#!/usr/bin/env bash
# uvicorn 0.58.0 with httptools 0.9.0, which "uvicorn[standard]" installs, gives the application an
# empty body for a POST from Java's default HttpClient. That client offers an upgrade to h2c for
# every http:// URL. uvicorn declines the upgrade, but its parser has already skipped the body.
#
# Observed with OpenJDK 17: an echo application returns "200 tea" with --http h11. With httptools,
# it returns 200 and no body.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check uvicorn==0.58.0 httptools==0.9.0
cd "$folder"
cat >app.py <<'PYTHON'
async def echo(scope, receive, send):
    body, message = b"", {"more_body": True}
    while message.get("more_body"):
        message = await receive()
        body += message.get("body", b"")
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": body})
PYTHON
cat >Post.java <<'JAVA'
import java.net.URI;
import java.net.http.*;

public class Post {
    public static void main(String[] arguments) throws Exception {
        var request = HttpRequest.newBuilder(URI.create(arguments[0]))
            .POST(HttpRequest.BodyPublishers.ofString("tea")).build();
        var response = HttpClient.newHttpClient().send(request, HttpResponse.BodyHandlers.ofString());
        System.out.print(response.statusCode() + " " + response.body());
    }
}
JAVA
bin/python - <<'PYTHON'
import subprocess


def post(parser):
    command = ["bin/uvicorn", "app:echo", "--port", "0", "--lifespan", "off", "--http", parser]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server:
        try:
            url = next(word for line in server.stderr for word in line.split() if "http://" in word)
            return subprocess.check_output(["java", "Post.java", url], text=True)
        finally:
            server.kill()


h11, httptools = post("h11"), post("httptools")
print(f"{h11=} {httptools=}")
assert h11 == "200 tea" and "tea" not in httptools
PYTHON
