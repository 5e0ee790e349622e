"""Runs `ztransport edge --upstream` between real gRPC clients and servers."""
