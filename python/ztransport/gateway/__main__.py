"""``python -m ztransport.gateway``."""

from ztransport.gateway import main

main()
