"""After an upgrade of a library, a script reads from the record of `--before` which one got slower."""

import json
import subprocess
import sys
import sysconfig
from pathlib import Path


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def checkout(folder, version, steps):
    """Write the same handler, and an environment that has this release of its library."""
    write(
        folder / "shop.py",
        "import taxlib\n\ndef handle(message):\n    return b'%d' % taxlib.add_tax()\n",
    )
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder / ".venv"], check=True)
    (packages,) = folder.glob(".venv/lib/*/site-packages")
    write(
        packages / "rest.pth", f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"
    )
    write(
        packages / "taxlib/__init__.py",
        f"def add_tax():\n    for step in range({steps}):\n        pass\n    return step\n",
    )
    write(
        packages / f"taxlib-{version}.dist-info/METADATA",
        f"Metadata-Version: 2.1\nName: taxlib\nVersion: {version}\n",
    )
    write(packages / f"taxlib-{version}.dist-info/RECORD", "taxlib/__init__.py,,\n")
    (folder / ".venv/bin/ztransport-load").symlink_to(
        Path(sysconfig.get_path("scripts"), "ztransport-load")
    )
    return folder.absolute() / ".venv/bin/python"


checkout(Path("old"), "3.2", 1)
python = checkout(Path("new"), "4.0", 80_000)
words = "-m ztransport bench run --handler shop:handle --before ../old --directory r"
words += " --rate 50 --connections 1 --in-flight 2 --blocks 6 --seconds 0.4"
done = subprocess.run(
    [python, *words.split()], cwd="new", capture_output=True, text=True, timeout=220
)
assert done.returncode in (0, 3) and "taxlib" in done.stdout, done.stdout + done.stderr

profile = json.loads(Path("new/r/manifest.json").read_text(encoding="utf-8"))["pair"]["profile"]
(library,) = profile["libraries"]
assert (library["name"], library["earlier_version"], library["version"]) == (
    "taxlib",
    "3.2",
    "4.0",
), library
assert (library["function"]["name"], library["function"]["file"]) == (
    "add_tax",
    "taxlib/__init__.py",
), library
assert [library["caller"][key] for key in ("name", "file", "line")] == ["handle", "shop.py", 3], (
    library
)
assert profile["code_differs"] is False
