//! Counts a complete HTTP reply by its status. The benchmark's `record/statuses.py` makes the same
//! division.

use std::sync::LazyLock;

use super::reply::Reply;
use crate::pattern::InFlight;
use crate::window::Window;

const NAMED_MIN: u16 = 300;
/// The names of the statuses from `NAMED_MIN` on. A tally's keys are static.
static NAMES: LazyLock<Vec<String>> = LazyLock::new(|| {
    (NAMED_MIN..600)
        .map(|code| format!("HTTP {code}"))
        .collect()
});

/// Ends an operation as a success, a rejection by the server, or a failure.
pub(super) fn record(reply: &Reply, operation: InFlight, window: &mut Window, now: u64) {
    let tally = &mut window.tally;
    if reply.status >= NAMED_MIN && reply.status != 304 {
        let name = NAMES[usize::from(reply.status - NAMED_MIN)].as_str();
        *tally.statuses.entry(name).or_default() += 1;
        let is_shed = matches!(reply.status, 429 | 503);
        if reply.status >= 500 && !is_shed {
            tally.note_first_error(name, || reply.reason.clone());
            return window.failed(name, 1);
        }
        let first = &mut tally.first_rejection;
        first.get_or_insert_with(|| (name, reply.reason.clone()));
        tally.rejected += 1;
        tally.shed += u64::from(is_shed);
    }
    tally.bytes += operation.bytes as u64 + reply.body_bytes;
    window.completed(operation.intended, operation.sent, now);
}
