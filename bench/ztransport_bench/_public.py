"""Marks the classes that the package exports."""

from ztransport import _public

public = _public.public("ztransport_bench")
