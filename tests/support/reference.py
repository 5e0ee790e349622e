"""Lists the names in the API reference, which define the public API."""

import functools
import json
import subprocess
import sys
import tempfile

from tests.support.tree import ROOT

PAGES = ["reference/api.rst", "reference/api/*.rst", "reference/benchmark.rst"]


@functools.cache
def documented():
    """Return the kind of each documented object, such as "class", by its dotted name."""
    # The site's configuration replaces the extension with its stub, so it gets its own process.
    command = [sys.executable, "-m", __name__]
    return json.loads(subprocess.check_output(command, cwd=ROOT))


def _read_pages():
    from sphinx.application import Sphinx

    docs, settings = ROOT / "docs", {"include_patterns": PAGES, "root_doc": "reference/api"}
    with tempfile.TemporaryDirectory() as folder:
        site = Sphinx(docs, docs, folder, f"{folder}/trees", "dummy", settings, None, None)
        site.builder.read()
    objects = site.env.domains.python_domain.objects
    return {name: entry.objtype for name, entry in objects.items() if not entry.aliased}


if __name__ == "__main__":
    print(json.dumps(_read_pages()))
