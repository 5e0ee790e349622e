"""``python -m ztransport`` is the command ``ztransport``."""

from ztransport.cli import main

if __name__ == "__main__":
    main()
