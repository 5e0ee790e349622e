"""`python -m ztransport.cli`."""

from ztransport.cli import main

main()
