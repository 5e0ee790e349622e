//! The framing of replies, whatever the reads that they arrive in.

use super::reply::{BODY_BYTES_MAX, HEAD_BYTES_MAX, Progress, Reply};

const OK: &str = "HTTP/1.1 200 OK\r\n";
const CHUNKED: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
const REUSABLE: Progress = Progress::Complete { is_reusable: true };
const LAST: Progress = Progress::Complete { is_reusable: false };

fn read(wire: &str, step: usize) -> Result<Reply, String> {
    let mut reply = Reply::new(false);
    for piece in wire.as_bytes().chunks(step) {
        reply.handle_input(piece)?;
    }
    Ok(reply)
}

fn error(wire: &str) -> String {
    read(wire, wire.len()).unwrap_err()
}

/// Checks that `wire` is complete with its last byte and no earlier, however it is split.
fn assert_whole(wire: &str, status: u16, body_bytes: u64, progress: Progress) {
    for step in 1..=wire.len() {
        let reply = read(wire, step).unwrap();
        let found = (reply.status, reply.body_bytes, reply.progress());
        assert_eq!(found, (status, body_bytes, progress), "{wire:?} by {step}");
        let mut cut = read(&wire[..step - 1], wire.len()).unwrap();
        cut.handle_close();
        assert_eq!(cut.progress(), Progress::Partial, "{wire:?} cut at {step}");
    }
}

#[test]
fn a_body_ends_after_its_length_or_its_last_chunk() {
    let both = "Content-Length: 9\r\nTransfer-Encoding: gzip, Chunked";
    for (wire, body_bytes) in [
        (format!("{OK}Content-Length: 5\r\n\r\nhello"), 5),
        (format!("{OK}content-length: 0\r\n\r\n"), 0),
        (format!("{OK}Content-Length: 2, 2\r\n\r\nhi"), 2),
        (
            format!("{CHUNKED}2\r\nhi\r\nA;x=y\r\n0123456789\r\n0\r\n\r\n"),
            12,
        ),
        (format!("{CHUNKED}1\r\na\r\n0\r\nDigest: x\r\n\r\n"), 1),
        (format!("{OK}{both}\r\n\r\n0\r\n\r\n"), 0),
    ] {
        assert_whole(&wire, 200, body_bytes, REUSABLE);
    }
}

#[test]
fn the_statuses_1xx_204_and_304_have_no_body() {
    let interim = "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Hints\r\nLink: </a>\r\n\r\n";
    let wire = format!("{interim}{OK}Content-Length: 1\r\n\r\na");
    assert_whole(&wire, 200, 1, REUSABLE);
    assert_whole("HTTP/1.1 204 No Content\r\n\r\n", 204, 0, REUSABLE);
    assert_whole(
        "HTTP/1.1 304\r\nContent-Length: 9\r\n\r\n",
        304,
        0,
        REUSABLE,
    );
}

#[test]
fn the_version_and_the_header_connection_decide_about_keep_alive() {
    for (start, progress) in [
        ("HTTP/1.1 200 OK\r\nConnection: TE, Close", LAST),
        ("HTTP/1.0 200 OK", LAST),
        ("HTTP/1.0 200 OK\r\nConnection: keep-alive", REUSABLE),
    ] {
        let wire = format!("{start}\r\nContent-Length: 1\r\n\r\na");
        assert_whole(&wire, 200, 1, progress);
    }
}

#[test]
fn a_reply_to_head_has_no_body() {
    for wire in [
        &format!("{OK}Content-Length: 999999999999\r\n\r\n"),
        CHUNKED,
    ] {
        let mut reply = Reply::new(true);
        reply.handle_input(wire.as_bytes()).unwrap();
        assert_eq!((reply.progress(), reply.body_bytes), (REUSABLE, 0));
    }
}

#[test]
fn a_body_without_a_length_ends_with_the_connection() {
    for headers in ["", "Transfer-Encoding: gzip\r\nContent-Length: 1\r\n"] {
        let mut reply = read(&format!("{OK}{headers}\r\nhello"), 3).unwrap();
        assert_eq!(reply.progress(), Progress::Partial);
        reply.handle_close();
        assert_eq!((reply.progress(), reply.body_bytes), (LAST, 5));
    }
}

#[test]
fn bytes_after_a_reply_make_its_connection_unusable() {
    let reply = read(&format!("{OK}Content-Length: 1\r\n\r\nab"), 99).unwrap();
    assert_eq!((reply.progress(), reply.body_bytes), (LAST, 1));
}

#[test]
fn a_redirect_names_its_target() {
    let wire = "HTTP/1.1 301 Moved\r\nLocation: https://shop/a,b\r\n\r\n";
    assert_eq!(read(wire, 7).unwrap().reason, "Moved, to https://shop/a,b");
}

#[test]
fn a_malformed_reply_is_an_error() {
    for wire in [
        "-ERR unknown command\r\n".to_owned(),
        "HTTP/1.1 099 Low\r\n\r\n".to_owned(),
        "HTTP/1.1 600 High\r\n\r\n".to_owned(),
        "HTTP/1.1 101 Switching Protocols\r\n\r\n".to_owned(),
        format!("{OK}Content-Length: +1\r\n\r\n"),
        format!("{OK}Content-Length:\r\n\r\n"),
        format!("{OK}Content-Length: 1\r\nContent-Length: 2\r\n\r\n"),
        format!("{OK}{}\r\n", "a: b\r\n".repeat(257)),
        format!("{CHUNKED}\r\n"),
        format!("{CHUNKED}1\r\nab\r\n"),
        format!("{CHUNKED}fffffffffffffffff\r\n"),
    ] {
        assert!(error(&wire).contains("not HTTP/1.1"), "{wire:?}");
    }
}

#[test]
fn a_head_may_have_exactly_its_limit() {
    let head = |bytes: usize| {
        let start = "HTTP/1.1 204 No Content\r\nx: ";
        format!("{start}{}\r\n\r\n", "a".repeat(bytes - start.len() - 4))
    };
    for step in [1 << 12, 1 << 20] {
        for bytes in [HEAD_BYTES_MAX - 1, HEAD_BYTES_MAX] {
            assert_eq!(read(&head(bytes), step).unwrap().progress(), REUSABLE);
        }
        assert!(read(&head(HEAD_BYTES_MAX + 1), step).is_err());
    }
}

#[test]
fn no_part_of_a_reply_is_endless() {
    let filler = "a".repeat(HEAD_BYTES_MAX);
    for wire in [
        "HTTP/1.1 100 Continue\r\n\r\n".repeat(HEAD_BYTES_MAX / 20),
        "\r\n".repeat(HEAD_BYTES_MAX),
        format!("{CHUNKED}1;{filler}"),
        format!("{CHUNKED}0\r\nx: {filler}"),
    ] {
        assert!(error(&wire).ends_with("longer than 64 KiB"));
    }
}

#[test]
fn a_body_over_the_limit_fails_as_soon_as_that_is_known() {
    let sized = |bytes: u64| format!("{OK}Content-Length: {bytes}\r\n\r\n");
    let chunked = |bytes: u64| format!("{CHUNKED}1\r\na\r\n{:x}\r\n", bytes - 1);
    for announce in [sized, chunked] {
        assert!(read(&announce(BODY_BYTES_MAX), 99).is_ok());
        assert!(error(&announce(BODY_BYTES_MAX + 1)).ends_with("larger than 256 MiB"));
    }
    let mut unsized_reply = read(&format!("{OK}\r\n"), 99).unwrap();
    let mebibyte = vec![0; 1 << 20];
    for _ in 0..BODY_BYTES_MAX >> 20 {
        unsized_reply.handle_input(&mebibyte).unwrap();
    }
    assert!(unsized_reply.handle_input(b"a").is_err());
}
