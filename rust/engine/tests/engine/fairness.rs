//! A connection that always has input must not starve the others.

use crate::pair::{Side, replied_tokens, send_request};
use ztransport_engine::DialOptions;

/// The test's limit of loop iterations. It lasts far longer than `READ_AHEAD_NANOS`, the time for
/// which the engine may read one busy connection without checking the others.
const TURNS_MAX: u64 = 20_000;

#[test]
fn a_busy_client_does_not_starve_a_new_one() {
    let [mut server, mut busy, mut late] = ["s", "b", "l"].map(|name| Side::new(name, None));
    let address = server.engine.listen(server.node, "127.0.0.1:0").unwrap();
    let dial = |side: &mut Side| {
        side.engine
            .connect(side.node, &address, &DialOptions::POOLED)
    };
    let peer = dial(&mut busy).unwrap();
    for turn in 0..TURNS_MAX {
        if turn == 100 {
            let peer = dial(&mut late).unwrap();
            send_request(&mut late, peer, 0);
        }
        send_request(&mut busy, peer, turn);
        for side in [&mut busy, &mut late, &mut server] {
            side.turn();
        }
        server.echo();
        if replied_tokens(&late) == [0] {
            return;
        }
    }
    panic!("the newcomer got no reply in {TURNS_MAX} turns");
}
