"""Types for annotations, whose modules load only when ``typing.get_type_hints`` resolves them."""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from argon2 import PasswordHasher as PasswordHasher
    from grpc import Compression as Compression
    from grpc import GenericRpcHandler as GenericRpcHandler

    from ztransport.grpc._server import Server as Server
    from ztransport.grpc._services import Services as Services
    from ztransport.grpc._sync_server import SyncServer as SyncServer
else:
    _MODULES = {
        "PasswordHasher": "argon2",
        "Compression": "grpc",
        "GenericRpcHandler": "grpc",
        "Server": "ztransport.grpc._server",
        "Services": "ztransport.grpc._services",
        "SyncServer": "ztransport.grpc._sync_server",
    }

    def __getattr__(name):
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(_MODULES[name]), name)
