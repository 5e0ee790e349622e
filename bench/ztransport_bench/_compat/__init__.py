"""Code that exists only for released names. None of it is in the API reference.

- `moved` maps the old paths of modules to their new ones.
- `figures` and `verdict` are deprecated modules.
- `report` has the deprecated functions of `ztransport_bench.report`.
"""
