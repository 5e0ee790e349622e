"""A server withstands hostile and broken peers on real sockets.

Each attack's docstring says what it checks, and invariants.py what every attack checks. The
server runs on core 0 and the attackers on core 1.
"""

import os

import pytest

from tests.stress.abuse import (
    calls,
    certificates,
    connections,
    frames,
    gossip,
    handlers,
    handshakes,
    secrecy,
    shutdown,
    soak,
    stuck,
    tampering,
    zeebe,
)
from tests.stress.abuse.cases import Conditions
from tests.stress.abuse.invariants import monitored
from tests.stress.abuse.stage import ATTACKER_CORE, Control, Stage
from tests.support.tiers import parts

ATTACKS = (
    connections.silent_sockets,
    connections.half_open_flood,
    connections.descriptor_exhaustion,
    connections.mid_frame_resets,
    connections.frozen_peers,
    connections.half_close,
    handshakes.slow_client_hello,
    handshakes.missing_hello,
    handshakes.handshake_flood,
    handshakes.foreign_protocols,
    handshakes.tls_plaintext_mismatch,
    handshakes.wrong_alpn,
    handshakes.split_client_hello,
    stuck.stuck_handshakes,
    tampering.key_update_flood,
    tampering.illegal_tls_records,
    certificates.many_certificate_names,
    certificates.expensive_chains,
    frames.tls_truncation,
    frames.illegal_lengths,
    frames.slow_frames,
    frames.no_op_flood,
    frames.unknown_frame_types,
    frames.unfinished_fragments,
    frames.garbage_frames,
    calls.forged_replies,
    calls.unread_replies,
    calls.cancel_flood,
    handlers.faulty_handlers,
    shutdown.shutdown_under_attack,
    zeebe.zeebe_silent_sockets,
    zeebe.zeebe_slow_handshake,
    zeebe.zeebe_missing_handshake,
    zeebe.zeebe_foreign_protocols,
    zeebe.zeebe_tls_plaintext_mismatch,
    zeebe.zeebe_wrong_alpn,
    zeebe.zeebe_split_handshake,
    zeebe.zeebe_truncation,
    gossip.random_datagrams,
    gossip.forged_datagrams,
    gossip.frozen_members,
    soak.connection_churn,
    soak.killed_server,
    secrecy.key_leaks,  # last, because it searches the logs of all earlier attacks
)
CONDITIONS = {
    connections.descriptor_exhaustion: Conditions(descriptors_max=connections.DESCRIPTORS_MAX),
    handshakes.handshake_flood: Conditions(
        Control(callers=handshakes.ESTABLISHED_CALLERS, interval_s=None)
    ),
    stuck.stuck_handshakes: Conditions(
        Control(interval_s=stuck.CALLS_EVERY_S), hello_timeout_ms=stuck.HELLO_TIMEOUT_MS
    ),
    handlers.faulty_handlers: Conditions(stalls_control=True),
}


@pytest.fixture(scope="module")
def stage(tmp_path_factory):
    """The process launcher for all attacks. It also moves this process off the server's core."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {ATTACKER_CORE % os.cpu_count()})
    yield Stage(tmp_path_factory.mktemp("abuse"))
    os.sched_setaffinity(0, cores)


@pytest.mark.usefixtures("many_descriptors")
@pytest.mark.sample("half_close")
@pytest.mark.parametrize("attack", parts(ATTACKS))
def test_the_server_keeps_serving_and_recovers_from_an_attack(attack, stage, checks, seed):
    checks.note(f"seed {seed}")
    with stage, monitored(stage, CONDITIONS.get(attack, Conditions()), checks, seed) as case:
        attack(case)
