"""Connected nodes and logging handlers for tests of `ztransport.sync`."""

import logging
from contextlib import contextmanager

import ztransport.sync as zt
from tests.support.backends import HANG_SECONDS


@contextmanager
def connected(**settings):
    node = zt.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=None, **settings)
    with node, zt.timeout(HANG_SECONDS):
        yield node, node.connect(node.address)


@contextmanager
def logging_to(emit):
    handler = logging.Handler()
    handler.emit = lambda record: emit(record.getMessage())
    logging.getLogger().addHandler(handler)
    try:
        yield handler
    finally:
        logging.getLogger().removeHandler(handler)
