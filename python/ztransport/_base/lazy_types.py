"""Types for annotations, whose modules load only when ``typing.get_type_hints`` resolves them."""

from functools import partial
from typing import TYPE_CHECKING

from ztransport._base.lazy import load

if TYPE_CHECKING:
    from argon2 import PasswordHasher as PasswordHasher
    from grpc import Compression as Compression
    from grpc import GenericRpcHandler as GenericRpcHandler

    from ztransport.grpc._server import Server as Server
    from ztransport.grpc._services import Services as Services
    from ztransport.grpc._sync_server import SyncServer as SyncServer
else:
    _HOMES = {
        "PasswordHasher": "argon2",
        "Compression": "grpc",
        "GenericRpcHandler": "grpc",
        "Server": "ztransport.grpc._server",
        "Services": "ztransport.grpc._services",
        "SyncServer": "ztransport.grpc._sync_server",
    }
    __getattr__ = partial(load, globals(), _HOMES)
