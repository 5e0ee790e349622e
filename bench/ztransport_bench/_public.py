"""Marks the classes that the package exports."""

from ztransport._base import public as _public

public = _public.public("ztransport_bench")
