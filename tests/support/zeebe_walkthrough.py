"""The openssl commands of Zeebe's page on secure cluster communication."""

from __future__ import annotations

from pathlib import Path

import ztransport as zt
from tests.support.openssl import shell

NODES = "ABC"


AUTHORITY = r"""
openssl req -config <(printf "[req]\ndistinguished_name=dn\n[dn]\n[ext]\nbasicConstraints=CA:TRUE,pathlen:0") -new -newkey rsa:2048 -nodes -subj "/C=DE/O=Test/OU=Test/ST=BE/CN=cluster.local" -x509 -extensions ext -keyout ca.key -out ca.pem
"""  # noqa: E501 as on the page


REQUESTS = """
openssl genpkey -out nodeA.key -algorithm RSA -pkeyopt rsa_keygen_bits:2048
openssl genpkey -out nodeB.key -algorithm RSA -pkeyopt rsa_keygen_bits:2048
openssl genpkey -out nodeC.key -algorithm RSA -pkeyopt rsa_keygen_bits:2048
openssl req -new -key nodeA.key -out nodeA.csr
openssl req -new -key nodeB.key -out nodeB.csr
openssl req -new -key nodeC.key -out nodeC.csr
"""


CERTIFICATES = """
openssl x509 -req -days 365 -in nodeA.csr -CA ca.pem -CAkey ca.key -set_serial 01 -extfile <(printf "subjectAltName = IP.1:127.0.0.1") -out nodeA.pem
openssl x509 -req -days 365 -in nodeB.csr -CA ca.pem -CAkey ca.key -set_serial 01 -extfile <(printf "subjectAltName = IP.1:127.0.0.1") -out nodeB.pem
openssl x509 -req -days 365 -in nodeC.csr -CA ca.pem -CAkey ca.key -set_serial 01 -extfile <(printf "subjectAltName = IP.1:127.0.0.1") -out nodeC.pem
"""  # noqa: E501 as on the page


EXTENSION = ' -extfile <(printf "subjectAltName = IP.1:127.0.0.1")'


CHAINS = """
cat nodeA.pem ca.pem > chainNodeA.pem
cat nodeB.pem ca.pem > chainNodeB.pem
cat nodeC.pem ca.pem > chainNodeC.pem
"""


SETTINGS = """
zeebe:
  broker:
    network:
      security:
        enabled: true
        certificateChainPath: chainNode{node}.pem
        privateKeyPath: node{node}.key
"""


SHARED = (
    "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=shared -days 1"
    " -keyout shared.key -out shared.pem"
)


def walk(folder: Path, certificates: str) -> list[zt.TLSConfig]:
    """Run the openssl commands of Zeebe's guide in ``folder``; return three nodes' TLS settings."""
    shell(AUTHORITY + REQUESTS + certificates + CHAINS, folder)
    return [settings(folder, node) for node in NODES]


def settings(folder: Path, node: str) -> zt.TLSConfig:
    file = folder / f"node{node}.yaml"
    file.write_text(SETTINGS.format(node=node))
    config = zt.zeebe_security(file, environ={}, base_dir=folder)
    assert config is not None
    return config
