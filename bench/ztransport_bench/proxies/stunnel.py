"""stunnel: one thread per connection; it cannot relay plaintext to plaintext."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from ztransport_bench.host.tls_settings import VERSION, Files
from ztransport_bench.proxies.model import Kind, Leg, Tool, first_usable, on_path, said_by

__all__ = ["STUNNEL"]

REMEDY = "install it (on Debian: stunnel4)"
CONFIGURATION = """\
foreground = yes
pid =
syslog = no
debug = err
socket = l:TCP_NODELAY=1
socket = r:TCP_NODELAY=1
{services}"""
SERVICE = """\
[leg{port}]
accept = {host}:{port}
connect = {upstream_host}:{upstream}
cert = {chain}
key = {key}
sslVersion = {version}
ciphersuites = {suite}
curves = {group}
sessionResume = {resumes}
"""


def find() -> Tool:
    """Find the stunnel on PATH. Raises BenchError when there is none."""
    return first_usable("stunnel", on_path("stunnel4", "stunnel"), _examine, REMEDY)


def _examine(path: str) -> Tool | str:
    output = said_by(path, "-version")
    version = re.search(r"stunnel (5\.\d+)", output)
    if version is None:
        return "does not run or is older than 5"
    library = re.search(r"Running\s+with (.*)", output)
    if library is None:
        library = re.search(r"Compiled\S* with (.*)", output)
    build = re.search(r"^Threading:.*$", output, re.MULTILINE)
    return Tool(
        path,
        f"stunnel/{version[1]}",
        build[0] if build else "unknown",
        library[1].strip() if library else "unknown",
    )


def configure(_: Tool, legs: Sequence[Leg], files: Files) -> dict[str, str]:
    """Return stunnel's configuration, by file name. Every route terminates TLS."""
    services = "".join(
        SERVICE.format(
            host=leg.host,
            port=leg.port,
            upstream_host=leg.upstream_host,
            upstream=leg.upstream_port,
            chain=files.chain_path,
            key=files.key_path,
            version=VERSION,
            suite=files.cipher_suite,
            group=files.openssl_group,
            resumes="yes" if leg.issues_tickets else "no",
        )
        for leg in legs
    )
    return {"stunnel.conf": CONFIGURATION.format(services=services)}


def command(tool: Tool, folder: Path) -> list[str]:
    """Return the command that runs stunnel; its configuration keeps it in the foreground."""
    return [tool.path, str(folder / "stunnel.conf")]


STUNNEL = Kind("stunnel", find, configure, command, ("tls",), answers_alpn=False)
