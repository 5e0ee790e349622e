//! A connection that had input at every turn was the only one that was read.

use crate::pair::{Side, answers, ask};
use ztransport_engine::DialOptions;

/// Far more than fit into the time for which one connection is preferred.
const TURNS_MAX: u64 = 20_000;

#[test]
fn a_newcomer_is_served_beside_a_client_that_never_pauses() {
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
            ask(&mut late, peer, 0);
        }
        ask(&mut busy, peer, turn);
        for side in [&mut busy, &mut late, &mut server] {
            side.turn();
        }
        server.echo();
        if answers(&late) == [0] {
            return;
        }
    }
    panic!("the newcomer got no answer in {TURNS_MAX} turns");
}
