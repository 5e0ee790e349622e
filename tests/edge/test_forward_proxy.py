"""Only a remote provider's keys are fetched through the environment's HTTP proxy."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from joserfc.jwk import ECKey

from ztransport.edge.tokens import Tokens

KEYS = json.dumps({"keys": [ECKey.generate_key("P-256").as_dict(private=False)]}).encode()


@contextmanager
def serving_keys(host="127.0.0.1"):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            asked.append(self.path)
            self.send_response(200)
            self.end_headers()
            self.wfile.write(KEYS)

    asked = []
    with HTTPServer((host, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server.server_port, asked
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    ("host", "allow_http", "is_proxied"),
    [
        ("127.0.0.1", False, False),
        ("localhost", True, False),
        ("127.0.0.2", False, False),
        ("login.invalid", True, True),
    ],
)
async def test_only_a_remote_provider_is_reached_by_proxy(
    host, allow_http, is_proxied, monkeypatch
):
    address = host if host[0].isdigit() else "127.0.0.1"
    with serving_keys() as (proxy, proxied), serving_keys(address) as (port, direct):
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy}")
        monkeypatch.setenv("no_proxy", "")
        url = f"http://{host}:{port}/keys"
        await Tokens("login", "orders", jwks_url=url, allow_http=allow_http).check()
    assert (proxied, direct) == (([url], []) if is_proxied else ([], ["/keys"]))
