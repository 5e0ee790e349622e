//! Replays the golden transcripts in tests/vectors.

use crate::transcript::replay;

/// Asserts that replaying a transcript reproduces it. On failure, prints the whole actual
/// transcript.
fn check(name: &str, written: &str) {
    let happened = replay(written);
    assert!(
        happened == written,
        "tests/vectors/{name}.txt differs; now it is\n{happened}<<<"
    );
}

macro_rules! transcripts {
    ($($test:ident: $name:literal,)*) => {
        $(
            #[test]
            fn $test() {
                check($name, include_str!(concat!("../../../../tests/vectors/", $name, ".txt")));
            }
        )*
    };
}

transcripts! {
    w_2_an_acceptors_handshake_matches_its_golden_file: "acceptor",
    w_2_a_dialers_handshake_matches_its_golden_file: "dialer",
    w_3_refusing_a_peer_of_another_cluster_matches_its_golden_file: "wrong_cluster",
    w_46_a_handshake_timeout_matches_its_golden_file: "late",
    w_57_an_acceptor_rejecting_an_identity_matches_its_golden_file: "claim",
    w_57_a_dialer_whose_identity_is_rejected_matches_its_golden_file: "claim_dialer",
    w_1_refusing_a_bad_connection_preface_matches_its_golden_file: "bad_preface",
    w_20_request_and_reply_frames_match_their_golden_file: "requests",
    w_22_requests_with_deadlines_match_their_golden_file: "deadlines",
    w_23_request_cancellations_match_their_golden_file: "cancels",
    w_18_fragmented_messages_match_their_golden_file: "fragments",
    w_32_flow_control_credit_frames_match_their_golden_file: "credit",
    w_32_a_sender_blocked_by_flow_control_matches_its_golden_file: "blocked",
    w_36_the_frames_of_a_stream_match_their_golden_file: "stream",
    w_47_timing_out_a_silent_peer_matches_its_golden_file: "silence",
    w_44_a_graceful_shutdown_matches_its_golden_file: "goaway",
    w_43_delivery_confirmations_during_shutdown_match_their_golden_file: "confirm",
    w_70_a_zeebe_listeners_traffic_matches_its_golden_file: "zeebe_acceptor",
    w_70_a_zeebe_dialers_traffic_matches_its_golden_file: "zeebe_dialer",
    w_71_a_version_1_zeebe_listener_matches_its_golden_file: "zeebe_acceptor_v1",
    w_71_a_version_1_zeebe_dialer_matches_its_golden_file: "zeebe_dialer_v1",
    w_70_a_zeebe_cluster_mismatch_matches_its_golden_file: "zeebe_wrong_cluster",
}
