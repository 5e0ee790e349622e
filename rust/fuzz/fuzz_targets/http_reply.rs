//! Reads arbitrary bytes as an HTTP/1.1 reply, as the load generator does. The outcome must not
//! depend on how the bytes are split into reads, and must stay within the limits.
#![no_main]

use libfuzzer_sys::fuzz_target;

// The load generator is a program, so it has no library to depend on.
#[path = "../../load/src/http/reply.rs"]
#[allow(dead_code)]
mod reply;

use reply::{BODY_BYTES_MAX, Progress, Reply};

/// The status, the body's size, and the progress before and after the connection's end.
type Outcome = (u16, u64, Progress, Progress);

fn read(wire: &[u8], step: usize, is_to_head: bool) -> Option<Outcome> {
    let mut reply = Reply::new(is_to_head);
    for piece in wire.chunks(step) {
        reply.handle_input(piece).ok()?;
    }
    let while_open = reply.progress();
    reply.handle_close();
    Some((reply.status, reply.body_bytes, while_open, reply.progress()))
}

fuzz_target!(|wire: &[u8]| {
    for is_to_head in [false, true] {
        let whole = read(wire, usize::MAX, is_to_head);
        for step in [1, 7] {
            assert_eq!(read(wire, step, is_to_head), whole);
        }
        let Some((status, body_bytes, _, at_close)) = whole else {
            continue;
        };
        assert!(body_bytes <= BODY_BYTES_MAX);
        if at_close != Progress::Partial {
            assert!((200..600).contains(&status));
            assert!(body_bytes < wire.len() as u64);
        }
    }
});
