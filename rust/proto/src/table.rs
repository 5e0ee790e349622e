//! The state table: which frame is allowed in which state, and with which fields.

use crate::error::{Error, Reason};
use crate::frame::{CONTINUED, Header, Kind, LAST, METADATA, REFUSED, SKIPPABLE_MIN};
use crate::limits::{
    FRAME_BODY_BYTES_MAX, HELLO_BYTES_MAX, SUBJECT_NAME_BYTES_MAX, TEXT_BYTES_MAX,
};

/// Whether this side opened the connection or accepted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The side that opened the connection, and sends the first bytes.
    Dialer,
    /// The side that accepted the connection.
    Acceptor,
}

/// The lifecycle state of a connection, in terms that apply to all protocols.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The handshake is not complete.
    Handshaking,
    /// The handshake is complete, and calls may start.
    Open,
    /// One side has started a graceful shutdown, or the peer has half-closed the connection.
    Draining,
    /// The connection has failed.
    Closed,
}

/// The state of a ZT/1 connection that determines which frames it accepts: a row of the state
/// table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// A dialer that is waiting for the acceptor's HELLO.
    DialerHandshake,
    /// An acceptor that is waiting for the dialer's HELLO.
    AcceptorHandshake,
    /// The peer's HELLO was accepted.
    Open,
    /// We have sent GOAWAY. New calls are still served, because the peer may have sent them before
    /// it received the GOAWAY (W-44).
    GoAwaySent,
    /// The connection has failed, and all input is discarded.
    Closed,
}

/// The action that the state table prescribes for a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Process the frame.
    Accept,
    /// Ignore the frame, but count it against the rate limit that stops floods of control frames.
    Skip,
    /// Ignore the frame without counting it against any limit, because the connection has failed.
    Discard,
    /// Fail the connection, because the frame type is not defined.
    Unknown,
    /// Fail the connection, because the frame type is not allowed in this state.
    Refuse,
}

/// The number of columns in the state table: one for each of the frame types 1 to 17, one for all
/// extension types that may be skipped, and one for all other undefined types.
const COLUMNS: usize = 19;

#[rustfmt::skip]
const TABLE: [[Verdict; COLUMNS]; 5] = {
    use Verdict::{Accept as A, Discard as X, Refuse as R, Skip as S, Unknown as U};
    [
        // HELLO SUBJ REQ REPLY FAULT CANCEL SEND OPEN DATA END RESET CREDIT PING PONG GOAWAY CONFIRM BLOCKED 80-FF other
        [A,      R,   R,  R,    A,    R,     R,   R,   R,   R,  R,    R,     R,   R,   R,     R,      R,      R,    U], // DialerHandshake
        [A,      R,   R,  R,    R,    R,     R,   R,   R,   R,  R,    R,     R,   R,   R,     R,      R,      R,    U], // AcceptorHandshake
        [R,      A,   A,  A,    A,    A,     A,   A,   A,   A,  A,    A,     A,   A,   A,     A,      A,      S,    U], // Open
        [R,      A,   A,  A,    A,    A,     A,   A,   A,   A,  A,    A,     A,   A,   A,     A,      A,      S,    U], // GoAwaySent
        [X,      X,   X,  X,    X,    X,     X,   X,   X,   X,  X,    X,     X,   X,   X,     X,      X,      X,    X], // Closed
    ]
};

/// Looks up the action for a frame of type `kind` in `phase`.
#[must_use]
pub fn decide(phase: Phase, kind: u8) -> Verdict {
    let column = match kind {
        1..=17 => usize::from(kind) - 1,
        SKIPPABLE_MIN.. => COLUMNS - 2,
        _ => COLUMNS - 1,
    };
    TABLE[phase as usize][column]
}

#[derive(Clone, Copy)]
enum Field {
    Zero,
    Set,
    /// The header field must be nonzero in the first fragment of a message, and zero in the others.
    SetFirst,
    Any,
    /// Exactly one of the header fields `subject` and `id` must be nonzero.
    OneOf,
}

struct Rule {
    flags_required: u8,
    flags_allowed: u8,
    subject: Field,
    id: Field,
    body_min: usize,
    body_max: usize,
}

const fn rule(flags: (u8, u8), subject: Field, id: Field, body: (usize, usize)) -> Rule {
    let (flags_required, flags_allowed) = flags;
    Rule {
        flags_required,
        flags_allowed,
        subject,
        id,
        body_min: body.0,
        body_max: body.1,
    }
}

#[rustfmt::skip]
const RULES: [Rule; 17] = {
    use Field::{Any, OneOf, Set, SetFirst, Zero};
    const ALL: u8 = LAST | METADATA | CONTINUED;
    const MESSAGE: usize = FRAME_BODY_BYTES_MAX;
    //    flags required, allowed   subject   id     body bytes
    [
        rule((0, 0),                Zero,     Zero,  (0, HELLO_BYTES_MAX)),        // HELLO
        rule((0, 0),                Set,      Zero,  (1, SUBJECT_NAME_BYTES_MAX)), // SUBJECT
        rule((0, ALL),              SetFirst, Set,   (1, MESSAGE)),                // REQUEST
        rule((0, LAST | CONTINUED), Zero,     Set,   (0, MESSAGE)),                // REPLY
        rule((0, 0),                Zero,     Any,   (3, 3 + TEXT_BYTES_MAX)),     // FAULT
        rule((0, 0),                Zero,     Set,   (0, 0)),                      // CANCEL
        rule((0, ALL),              Set,      Zero,  (0, MESSAGE)),                // SEND
        rule((LAST, LAST | METADATA), Set,    Set,   (0, MESSAGE)),                // STREAM_OPEN
        rule((0, LAST | CONTINUED), Zero,     Set,   (0, MESSAGE)),                // STREAM_DATA
        rule((0, 0),                Zero,     Set,   (0, 0)),                      // STREAM_END
        rule((0, REFUSED),          Zero,     Set,   (2, 2 + TEXT_BYTES_MAX)),     // STREAM_RESET
        rule((0, 0),                OneOf,    Any,   (16, 16)),                    // CREDIT
        rule((0, 0),                Zero,     Zero,  (8, 8)),                      // PING
        rule((0, 0),                Zero,     Zero,  (8, 8)),                      // PONG
        rule((0, 0),                Zero,     Zero,  (2, 2 + TEXT_BYTES_MAX)),     // GOAWAY
        rule((0, LAST),             Zero,     Zero,  (8, 8)),                      // CONFIRM
        rule((0, 0),                Zero,     Zero,  (0, 0)),                      // BLOCKED
    ]
};

/// Checks flags, subject, id and length of a frame of a defined type. The body is not needed, so
/// that a bad frame is refused before its body is waited for.
pub fn check_fields(kind: Kind, header: &Header) -> Result<(), Error> {
    let rule = &RULES[kind as usize - 1];
    check_flags(rule, header)?;
    let set = (header.subject != 0, header.id != 0);
    if !(field_fits(rule.subject, set.0, header, set.1)
        && field_fits(rule.id, set.1, header, false))
    {
        return Err(Error::new(
            Reason::BadFrame,
            "a subject or id is set or missing against its type",
        ));
    }
    check_length(rule, header.length as usize)
}

fn check_flags(rule: &Rule, header: &Header) -> Result<(), Error> {
    let flags = header.flags;
    let allowed =
        flags & !rule.flags_allowed == 0 && flags & rule.flags_required == rule.flags_required;
    if allowed && !(header.has(METADATA) && header.has(CONTINUED)) {
        return Ok(());
    }
    Err(Error::new(
        Reason::BadFlags,
        "a flag is reserved or not allowed on this type",
    ))
}

fn field_fits(field: Field, set: bool, header: &Header, other_set: bool) -> bool {
    match field {
        Field::Zero => !set,
        Field::Set => set,
        Field::SetFirst => set != header.has(CONTINUED),
        Field::Any => true,
        Field::OneOf => set != other_set,
    }
}

fn check_length(rule: &Rule, length: usize) -> Result<(), Error> {
    if length > rule.body_max {
        return Err(Error::new(
            Reason::Oversize,
            "a body is longer than its type allows",
        ));
    }
    if length < rule.body_min {
        return Err(Error::new(
            Reason::BadFrame,
            "a body is shorter than its type needs",
        ));
    }
    Ok(())
}
