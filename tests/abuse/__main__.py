"""Runs tests/stress/test_abuse.py; with `--fuzz`, `make fuzz` runs first."""

import subprocess
import sys

from tests.support import stress

# Earlier releases selected the attacks by these codes, which `--only` still accepts.
FORMER_CODES = {
    "C6": "many_certificate_names",
    "C7": "expensive_chains",
    "S1": "connection_churn",
    "S2": "killed_server",
    "S3": "stuck_handshakes",
    "T1": "silent_sockets",
    "T1Z": "zeebe_silent_sockets",
    "T2": "slow_client_hello",
    "T2Z": "zeebe_slow_handshake",
    "T3": "missing_hello",
    "T3Z": "zeebe_missing_handshake",
    "T4": "handshake_flood",
    "T5": "half_open_flood",
    "T6": "descriptor_exhaustion",
    "T8": "foreign_protocols",
    "T8Z": "zeebe_foreign_protocols",
    "T9": "tls_plaintext_mismatch",
    "T9Z": "zeebe_tls_plaintext_mismatch",
    "T10": "wrong_alpn",
    "T10Z": "zeebe_wrong_alpn",
    "T11": "split_client_hello",
    "T11Z": "zeebe_split_handshake",
    "T12": "key_update_flood",
    "T13": "illegal_tls_records",
    "T15": "tls_truncation",
    "T15Z": "zeebe_truncation",
    "T16": "mid_frame_resets",
    "T17": "frozen_peers",
    "T18": "half_close",
    "T19": "illegal_lengths",
    "T20": "slow_frames",
    "T21": "no_op_flood",
    "T22": "unknown_frame_types",
    "T23": "forged_replies",
    "T24": "unread_replies",
    "T25": "cancel_flood",
    "T27": "unfinished_fragments",
    "T28": "garbage_frames",
    "T29": "faulty_handlers",
    "T30": "shutdown_under_attack",
    "T32": "key_leaks",
    "U1": "random_datagrams",
    "U2": "forged_datagrams",
    "U7": "frozen_members",
}

if __name__ == "__main__":
    if "--fuzz" in sys.argv:
        sys.argv.remove("--fuzz")
        subprocess.run(["make", "fuzz"], check=True)
    stress.main("abuse", "seed", aliases=FORMER_CODES)
