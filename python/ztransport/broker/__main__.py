"""``python -m ztransport.broker``."""

from ztransport.broker import main

main()
