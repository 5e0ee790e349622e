"""Compiles the tests' .proto files at import."""

import os
import sys
from contextlib import chdir
from unittest.mock import patch

import grpc
import grpc_tools.protoc  # noqa: F401 - imported here, so that its modules keep absolute paths
from google.protobuf.internal import builder  # noqa: F401 - likewise

from tests.support.tree import ROOT


def compiled(path):
    """Return the modules of messages and of services for a .proto file, given from the root."""
    # grpcio-tools encodes each entry of sys.path as ASCII, which the checkout's path may not be.
    with chdir(ROOT):
        relative = [one if one.isascii() else os.path.relpath(one) for one in sys.path]
        with patch.object(sys, "path", list(filter(str.isascii, relative))):
            return grpc.protos_and_services(path)
