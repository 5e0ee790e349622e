"""An alias of `ztransport`. Both work on every supported event loop."""

from ztransport import *  # noqa: F403
from ztransport import __all__ as __all__
from ztransport import __version__ as __version__
