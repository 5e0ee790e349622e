"""The broker's types, for annotations. They load Trio, which tests under asyncio need not do."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ztransport.broker import Broker as Broker
    from ztransport.topics import Topics as Topics
else:
    from ztransport._base.lazy import load

    def __getattr__(name):
        return load(globals(), {"Broker": "ztransport.broker", "Topics": "ztransport.topics"}, name)
