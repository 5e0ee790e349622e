"""Compares ztransport with other Python transports, each behind one small interface."""
