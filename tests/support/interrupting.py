"""Raises in a blocking call wherever a signal handler could."""

import gc
import sys


class Interrupted(BaseException):
    pass


def interrupted(read, is_due):
    """Call ``read``, and raise at the first place for a signal handler that ``is_due`` accepts."""

    def profile(frame, event, function):
        is_ours = frame.f_globals["__name__"].startswith("ztransport.")
        name = frame.f_code.co_name if event == "call" else getattr(function, "__name__", "")
        if is_ours and event in {"call", "c_return"} and is_due(name):
            raise Interrupted

    gc.disable()  # The finalizer of an earlier test's node would swallow the interruption.
    sys.setprofile(profile)
    try:
        return read()
    finally:
        sys.setprofile(None)
        gc.enable()
