"""The summary of an HTTP run says which handshakes it has counted."""

import pytest

from tests.support.bench_http import NGINX, run_of, text_of
from tests.support.bench_results import in_full
from ztransport_bench.record import Run
from ztransport_bench.result import evaluate


def adding(variant, **counts):
    return lambda line: counts if line["variant"] == variant and line["rate_asked"] else None


def test_the_title_names_the_pool_and_says_that_it_had_no_handshakes():
    text = text_of(run_of())
    assert "A pool of HTTP/1.1 connections sends GET /items. Their handshakes are not" in text
    assert "ended" not in text


def test_a_record_without_the_counts_makes_no_claim():
    run = run_of()
    for line in run.windows:
        del line["opened"]
    assert "handshake" not in text_of(run)


@pytest.mark.parametrize(
    ("reopened", "share", "after"),
    [(100, "100 %", "each request"), (2, "2.0 %", "about 50 requests")],
)
def test_a_server_that_ends_connections_is_named(reopened, share, after):
    run = run_of(change=adding("tls", opened=reopened, reopened=reopened))
    for text in (text_of(run), in_full(evaluate(run))):
        assert f"Up to {share} of their requests include a handshake." in text
        assert f"uvicorn ended a connection after {after}." in text


def test_sustained_load_tells_the_limit_that_short_windows_rarely_reach():
    run = run_of(change=adding("tls", opened=1, reopened=1))
    last = next(line for line in reversed(run.windows) if line.get("reopened"))
    run.windows.append(last | {"unbroken": True, "opened": 4, "reopened": 4})
    assert "uvicorn ended a connection after about 25 requests." in text_of(run)
    run.windows[-1] = run.windows[-1] | {"count": 20_000, "sent": 20_000}
    assert "ended" not in text_of(Run(run.path, run.manifest, run.windows))


@pytest.mark.parametrize(("variant", "reopened"), [("tls", 0), (NGINX, 5)])
def test_the_server_is_not_blamed_for_a_growing_pool_or_for_its_proxy(variant, reopened):
    assert "ended" not in text_of(run_of(change=adding(variant, opened=5, reopened=reopened)))


def test_repeated_requests_are_counted():
    assert "12 requests were repeated" in text_of(run_of(change=adding("tls", repeated=2)))


def test_the_page_has_the_size_of_a_reply_without_that_of_its_request():
    run = run_of(change=lambda line: {"bytes": line["count"] * (128 + 2_000)})
    run.manifest["scenario"]["custom"]["payload_bytes"] = 128
    assert "The average reply had a body of 2,000 B." in in_full(evaluate(run))


def test_the_other_key_exchange_has_its_usual_name():
    run = run_of()
    run.manifest["negotiated"] = run.manifest["negotiated"] | {"group": "SECP256R1"}
    assert "with AES-128 and P-256" in text_of(run)
