"""A user's gRPC project, made of the files that the guides show."""

import subprocess
import sys

from tests.support.commands import ztransport
from tests.support.pages import BLOCK
from tests.support.tools import ROOT

METHOD = "shop.Orders/Place"
ORDER = {"method": METHOD, "payload": "order.json", "descriptor_set": "shop.pb"}


def write(folder):
    """Write the guides' example files to ``folder``, and compile shop.proto there."""
    for page in ("grpc.md", "benchmark-grpc.md"):
        for _, name, text in BLOCK.findall((ROOT / "docs/guide" / page).read_text()):
            if name.endswith((".py", ".proto", ".json", ".toml")):
                (folder / name).write_text(text)
    outputs = ["--python_out=.", "--grpc_python_out=.", "--descriptor_set_out=shop.pb"]
    protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--include_imports"]
    subprocess.run([*protoc, *outputs, "shop.proto"], cwd=folder, check=True)
    return folder


def command(*words):
    return ztransport("bench", "run", *words)
