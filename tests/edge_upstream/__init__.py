"""The command `ztransport edge --upstream` between real clients and real servers."""
