"""Property test of prefix handlers: the longest matching prefix wins."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import ztransport.sync as zt

names = st.text("aäö", min_size=1, max_size=4)


@pytest.mark.slow
@settings(max_examples=30, deadline=None, derandomize=True)
@given(st.sets(names), st.sets(names), st.lists(names, min_size=10))
def test_a_request_goes_to_the_handler_with_the_longest_matching_subject_prefix(
    prefixes, removed, subjects
):
    with zt.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=None) as node:
        for prefix in {"", *prefixes, *removed}:
            node.handle_prefix(prefix, lambda _, prefix=prefix: prefix.encode())
        for prefix in removed:
            node.remove_prefix_handler(prefix)
        peer = node.connect(node.address)
        for subject in subjects:
            longest = max(filter(subject.startswith, prefixes - removed), key=len, default="")
            assert peer.request(subject, b"").decode() == longest
