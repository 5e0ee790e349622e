"""The errors that a group keeps hold no frames."""

import copy
import copyreg

import pytest
from tblib import pickling_support

import ztransport as zt
from ztransport._group.errors import detached


@pytest.mark.parametrize("kind", [zt.Overloaded, zt.ConnectFailed])
def test_a_copied_error_keeps_no_traceback_although_dask_has_installed_tblib(kind, monkeypatch):
    monkeypatch.setitem(copyreg.dispatch_table, kind, pickling_support.pickle_exception)
    with pytest.raises(kind) as raised:
        raise kind("refused", "unknown") from OSError()
    error = raised.value
    error.__context__ = KeyError()
    copied = detached(error)
    assert copy.copy(error).__traceback__ is not None
    assert (copied.__traceback__, copied.__cause__, copied.__context__) == (None, None, None)
    assert (type(copied), str(copied), copied.retry) == (kind, "refused", "unknown")
