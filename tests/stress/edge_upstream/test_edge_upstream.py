"""`ztransport edge --upstream` with real clients and restarting servers, and its CPU cost."""

import pytest

from tests.stress.edge_upstream import envoy, restarts, rolling, sessions
from tests.support.edge_sessions import CLIENTS
from tests.support.tiers import parts

pytestmark = pytest.mark.tools


@pytest.mark.sample("pyzeebe")
@pytest.mark.parametrize("client", parts(CLIENTS))
def test_a_zeebe_client_completes_its_jobs_with_a_token_from_the_edge(client, tmp_path):
    assert sessions.with_token_endpoint(client, tmp_path) == ""


@pytest.mark.stress
@pytest.mark.part("keycloak")
def test_the_edge_accepts_keycloaks_access_tokens_but_not_its_id_tokens(tmp_path):
    assert sessions.with_keycloak(tmp_path) == ""


@pytest.mark.part("restarts")
def test_killing_upstream_servers_causes_no_wrong_reply_repeated_call_or_missing_audit_entry(
    tmp_path, checks, scale
):
    restarts.run(tmp_path, scale(3, 16), checks)


@pytest.mark.sample("with_etcd")
@pytest.mark.parametrize("restart", parts([rolling.with_java, rolling.with_etcd]))
def test_graceful_restarts_of_upstream_servers_lose_no_call_or_etcd_watch_event(
    restart, tmp_path, checks, scale
):
    report, problems = restart(tmp_path, scale(1, 12))
    checks.note(report)
    assert problems == []


@pytest.mark.part("envoy")
def test_the_edge_and_envoy_log_every_call_while_their_cpu_time_is_measured(
    tmp_path, checks, scale
):
    """The CPU times are only reported; `envoy.run` asserts that both call logs are complete."""
    envoy.run(tmp_path, scale, checks)
