"""The same names as `ztransport`, for programs that import this: both work on every loop."""

from ztransport import *  # noqa: F403
from ztransport import __all__ as __all__
from ztransport import __version__ as __version__
