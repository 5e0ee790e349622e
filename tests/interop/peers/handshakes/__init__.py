"""Peers on other TLS libraries. Each is a program that is called alike.

``client PORT CHAIN KEY CA`` dials 127.0.0.1, shows its certificate, sends 64 zero bytes, and ends
with 0 if an answer came through TLS. ``server 0 CHAIN KEY CA`` prints ``port N``, takes one dialer
with a certificate, prints ``accepted``, and sends it a line. Java is given a PKCS#12 store in place
of the chain.
"""
