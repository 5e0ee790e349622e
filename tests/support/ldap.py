"""A real OpenLDAP directory on the loopback interface."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.addresses import free_port
from tests.support.tls import LOOPBACK
from tests.support.tools import built
from ztransport.certs import Authority

DOMAIN = "dc=example"


class Slapd:
    """OpenLDAP's server with the users ``ada`` and ``grace``, who is in the group ``ops``."""

    def __init__(self, folder: Path, authority: Authority) -> None:
        unpacked = built("slapd")
        libraries = ":".join(map(str, unpacked.glob("**/lib/*-linux-gnu")))
        self.environment = {**os.environ, "LD_LIBRARY_PATH": libraries}
        self.program = str(unpacked / "usr/sbin/slapd")
        self.folder, self.trust = folder, folder / "ca.pem"
        self.trust.write_bytes(authority.certificate_pem)
        chain, key = authority.issue(LOOPBACK).write(folder, "slapd")
        schema = unpacked / "etc/ldap/schema"
        (folder / "slapd.conf").write_text(
            f'include "{schema}/core.schema"\n'
            f'include "{schema}/cosine.schema"\n'
            f'include "{schema}/nis.schema"\n'
            f'include "{schema}/inetorgperson.schema"\n'
            f"TLSCACertificateFile {self.trust}\n"
            f"TLSCertificateFile {chain}\n"
            f"TLSCertificateKeyFile {key}\n"
            f'modulepath "{unpacked}/usr/lib/ldap"\n'
            "moduleload back_mdb\n"
            "allow bind_anon_cred bind_anon_dn\n"  # like directories that accept empty passwords
            f"database mdb\nsuffix {DOMAIN}\ndirectory {folder}\nrootdn {DOMAIN}\nrootpw admin\n"
            f"limits dn.exact=uid=many,{DOMAIN} size=1\n"
            # Binds get unwillingToPerform here, as disabled accounts do in 389 Directory Server.
            f"database ldif\nsuffix dc=disabled\ndirectory {folder}\nrestrict bind\n"
        )
        people = (
            f"dn: {DOMAIN}\nobjectClass: dcObject\nobjectClass: organization\ndc: example\no: x\n\n"
            f"dn: uid=ada,{DOMAIN}\nobjectClass: inetOrgPerson\nuid: ada\ncn: Ada\nsn: L\n"
            "mail: ada@example.org\nuserPassword: pw\n\n"
            f"dn: ou=far,{DOMAIN}\nobjectClass: organizationalUnit\nou: far\n\n"
            f"dn: cn=Grace (H),ou=far,{DOMAIN}\nobjectClass: inetOrgPerson\nuid: Grace\n"
            "cn: Grace (H)\nsn: L\nmail: g@example.org\nuserPassword: e=mc²\n\n"
            f"dn: cn=ops,{DOMAIN}\nobjectClass: groupOfNames\ncn: ops\n"
            f"member: cn=Grace (H),ou=far,{DOMAIN}\n"
        )
        self._run("slapadd", people)
        self.ports = [free_port() for _ in range(2)]
        self.start()

    def _run(self, name: str, stdin: str) -> None:
        command = [
            self.program,
            "-T",
            name.removeprefix("slap"),
            "-f",
            str(self.folder / "slapd.conf"),
        ]
        subprocess.run(command, input=stdin, text=True, env=self.environment, check=True)

    def start(self) -> None:
        plain, secure = self.ports
        urls = f"ldap://127.0.0.1:{plain} ldaps://127.0.0.1:{secure}"
        command = [self.program, "-d", "0", "-f", str(self.folder / "slapd.conf"), "-h", urls]
        self.process = subprocess.Popen(command, env=self.environment)
        for port in self.ports:
            while not _is_open(port):
                assert self.process.poll() is None, "slapd does not start"

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()


def _is_open(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port)).close()
    except ConnectionRefusedError:
        return False
    return True


@pytest.fixture(scope="module")
def slapd(tmp_path_factory: pytest.TempPathFactory, authority: Authority) -> Iterator[Slapd]:
    server = Slapd(tmp_path_factory.mktemp("slapd"), authority)
    yield server
    server.stop()
