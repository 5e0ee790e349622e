"""Marks the classes that the package exports."""

from ztransport import _types

public = _types.public("ztransport_bench")
