"""A cluster keeps serving while its certificates, its TLS settings and its brokers change."""

import pytest

from tests.stress.rolling_updates.deployment import deployment
from tests.stress.rolling_updates.revocation import revocation
from tests.stress.rolling_updates.rollout import rollout
from tests.stress.rolling_updates.rotation import rotation


@pytest.mark.part("rotation")
def test_no_call_fails_while_certificates_and_cas_are_rotated(checks, scale, tmp_path):
    checks.add(*rotation(tmp_path, swaps=scale(3, 100), authorities=scale(1, 3)))


@pytest.mark.part("revocation")
def test_revoking_a_certificate_closes_only_its_own_connection(checks, scale, tmp_path):
    checks.add(*revocation(tmp_path, scale(2, 10)))


@pytest.mark.part("rollout")
def test_no_call_fails_while_a_cluster_migrates_to_tls_and_back(checks, scale, tmp_path):
    checks.add(*rollout(tmp_path, pause_s=scale(0.1, 0.5)))


@pytest.mark.part("deployment")
def test_every_reply_matches_its_request_while_brokers_are_redeployed(checks, scale):
    checks.add(*deployment(seconds=scale(2, 300)))
