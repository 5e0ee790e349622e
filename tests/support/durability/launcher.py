"""Runs `ztransport ROLE` in a new process for each line of input, which has the options as JSON.

It forks after the imports, which are most of a start. Each process first prints its id, and when it
has ended, this program prints its exit code.
"""

import importlib
import json
import os
import sys

if __name__ == "__main__":
    command = importlib.import_module(f"ztransport.cli.{sys.argv[1]}")
    for line in sys.stdin:
        if not (child := os.fork()):
            print(json.dumps({"pid": os.getpid()}), flush=True)
            sys.exit(command.main(json.loads(line)))
        print(json.dumps({"code": os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])}), flush=True)
