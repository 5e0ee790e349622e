"""Repeats every kind of refused connection, because a TLS alert races with the socket's close."""

from collections import Counter

from tests.support.backends import every_backend
from tests.support.refusal_rows import rows
from tests.support.refusals import Certificates


@every_backend
def test_both_ends_of_a_refused_connection_see_the_documented_error_every_time(
    backend, tmp_path, scale
):
    wrong = Counter()
    for row in rows(Certificates(tmp_path)) * scale(1, 50):
        seen = tuple(str(side).strip('`"') for side in row.meet(backend, row))
        if seen != (row.dialer, row.listener):
            wrong[f"{row.name}, detected by the {row.decides}: {seen}"] += 1
    assert not wrong
