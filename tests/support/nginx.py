"""Adapts an nginx configuration so that any nginx build can run it from a test's folder."""

import re


def portable(text, tool):
    """Rewrite an nginx configuration so that any nginx build can run it from a test's folder.

    It uses the HTTP/2 syntax that every version accepts, and keeps all files under nginx's prefix.
    """
    text = re.sub(r" ssl;\s+http2 on;", " ssl http2;", text)
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    built = (kind for kind in kinds if f"--without-http_{kind}_module" not in tool.build)
    own = [f"{kind}_temp_path {kind};" for kind in built if f"{kind}_temp_path" not in text]
    own += [] if "access_log" in text else ["access_log off;"]
    return text.replace("http {", " ".join(["http {", *own]), 1)
