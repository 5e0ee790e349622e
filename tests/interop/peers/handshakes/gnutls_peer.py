"""A handshake peer on GnuTLS's C API, because gnutls-serv would listen on every interface."""

from __future__ import annotations

import ctypes
import socket
import sys
from ctypes import byref, c_char_p, c_int, c_size_t, c_uint, c_void_p

LIBRARY = "libgnutls.so.30"
SERVER, CLIENT = 1, 2
PEM = 1
CERTIFICATE_CREDENTIALS = 1
REQUIRE = 2
RETRY = {-28, -52}
ALPN = b"zt/1"


class Datum(ctypes.Structure):
    """`gnutls_datum_t`."""

    _fields_ = (("data", c_char_p), ("size", c_uint))


class Session:
    """A GnuTLS session on a connected socket, which has completed its handshake."""

    def __init__(self, role: str, connection: socket.socket, chain: str, key: str, ca: str) -> None:
        self.gnutls = ctypes.CDLL(LIBRARY)
        self.gnutls.gnutls_record_send.restype = ctypes.c_ssize_t
        self.gnutls.gnutls_record_recv.restype = ctypes.c_ssize_t
        self.session, credentials = c_void_p(), c_void_p()
        self.call("certificate_allocate_credentials", byref(credentials))
        trust = self.gnutls.gnutls_certificate_set_x509_trust_file
        assert trust(credentials, ca.encode(), PEM) > 0
        files = chain.encode(), key.encode()
        self.call("certificate_set_x509_key_file", credentials, *files, PEM)
        self.call("init", byref(self.session), SERVER if role == "server" else CLIENT)
        self.call("priority_set_direct", self.session, b"NORMAL:-VERS-ALL:+VERS-TLS1.3", None)
        self.call("credentials_set", self.session, CERTIFICATE_CREDENTIALS, credentials)
        if role == "server":
            self.gnutls.gnutls_certificate_server_set_request(self.session, REQUIRE)
        self.call("alpn_set_protocols", self.session, byref(Datum(ALPN, len(ALPN))), 1, 0)
        self.gnutls.gnutls_transport_set_int2(
            self.session, connection.fileno(), connection.fileno()
        )
        self.call("handshake", self.session)
        status = c_uint()
        self.call("certificate_verify_peers2", self.session, byref(status))
        assert status.value == 0, f"not trusted: {status.value:#x}"

    def call(self, name: str, *arguments: object) -> int:
        """Call a GnuTLS function, retrying if it is interrupted. Negative results are errors."""
        function = getattr(self.gnutls, f"gnutls_{name}")
        while (code := function(*arguments)) in RETRY:
            pass
        assert code >= 0, f"{name}: {self.text(code)}"
        return int(code)

    def text(self, code: int) -> str:
        """Return the description of a GnuTLS error code."""
        self.gnutls.gnutls_strerror.restype = c_char_p
        return str(self.gnutls.gnutls_strerror(c_int(code)).decode())

    def send(self, content: bytes) -> None:
        """Send one record."""
        self.call("record_send", self.session, content, c_size_t(len(content)))

    def receive(self) -> int:
        """Receive up to 64 bytes, and return their count."""
        buffer = ctypes.create_string_buffer(64)
        return self.call("record_recv", self.session, buffer, c_size_t(len(buffer)))


def print_line(text: str) -> None:
    """Print a line for the test, and flush it."""
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def main() -> None:
    """Run as the client or the server, as the first argument specifies."""
    role, port, *files = sys.argv[1:]
    if role == "client":
        with socket.create_connection(("127.0.0.1", int(port))) as connection:
            session = Session(role, connection, *files)
            session.send(bytes(64))
            assert session.receive() > 0
        return
    with socket.create_server(("127.0.0.1", 0)) as listener:
        print_line(f"port {listener.getsockname()[1]}")
        with listener.accept()[0] as connection:
            session = Session(role, connection, *files)
            print_line("accepted")
            session.send(b"no ZT here\n")


if __name__ == "__main__":
    main()
