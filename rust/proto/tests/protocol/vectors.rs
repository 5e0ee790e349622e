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
    w_2_an_acceptors_handshake_matches_its_transcript: "acceptor",
    w_2_a_dialers_handshake_matches_its_transcript: "dialer",
    w_3_a_cluster_mismatch_matches_its_transcript: "wrong_cluster",
    w_46_a_hello_timeout_matches_its_transcript: "late",
    w_57_an_acceptor_rejecting_an_identity_matches_its_transcript: "claim",
    w_57_a_dialer_whose_identity_is_rejected_matches_its_transcript: "claim_dialer",
    w_1_a_bad_preface_matches_its_transcript: "bad_preface",
    w_20_requests_match_their_transcript: "requests",
    w_22_deadlines_match_their_transcript: "deadlines",
    w_23_cancellations_match_their_transcript: "cancels",
    w_18_fragments_match_their_transcript: "fragments",
    w_32_credit_frames_match_their_transcript: "credit",
    w_32_a_blocked_sender_matches_its_transcript: "blocked",
    w_36_a_stream_matches_its_transcript: "stream",
    w_47_a_liveness_timeout_matches_its_transcript: "silence",
    w_44_goaway_matches_its_transcript: "goaway",
    w_43_confirm_frames_match_their_transcript: "confirm",
    w_70_a_zeebe_listener_matches_its_transcript: "zeebe_acceptor",
    w_70_a_zeebe_dialer_matches_its_transcript: "zeebe_dialer",
    w_71_a_version_1_zeebe_listener_matches_its_transcript: "zeebe_acceptor_v1",
    w_71_a_version_1_zeebe_dialer_matches_its_transcript: "zeebe_dialer_v1",
    w_70_a_zeebe_cluster_mismatch_matches_its_transcript: "zeebe_wrong_cluster",
}
