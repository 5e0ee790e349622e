import pytest


@pytest.mark.ztransport_benchmark(
    handler="my_module:handle", payload="order.json", rate=2_000, variant="tls"
)
def test_orders_are_fast_enough(ztransport_cost):
    assert ztransport_cost.rejected_share < 0.01
    assert ztransport_cost.p99_us < 20_000
