"""Handshake peers on other TLS libraries. All are programs with the same command line.

``client PORT CHAIN KEY CA`` connects to 127.0.0.1, presents its certificate, sends 64 zero bytes,
and exits with 0 if it gets a response over TLS. ``server 0 CHAIN KEY CA`` prints ``port N``,
accepts one client with a certificate, prints ``accepted``, and sends it a line. The Java peer takes
a PKCS#12 store in place of the chain.
"""
