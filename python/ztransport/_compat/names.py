"""Released names that the package no longer uses. Each gives its released path."""

from typing import TypeVar

from ztransport._errors import Rejected

Reject = Rejected
"""`ztransport.Reject`"""

Result = TypeVar("Result")
"""`ztransport.metrics.Result`"""
