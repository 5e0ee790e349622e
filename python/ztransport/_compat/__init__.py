"""Code that exists only for released names. None of it is in the API reference.

- `moved` maps the old paths of modules to their new ones.
- `names` defines what the package no longer uses.

Type checkers follow neither an import hook nor a module's ``__getattr__``. A name that they accept
therefore keeps one import in its released module, and `ztransport.aio` remains a file.
"""
