//! Moves decrypted bytes out of rustls.

use std::io::{self, BufRead};

use rustls::Connection;

use crate::error::Error;

/// The most bytes that `append` copies at once, few enough that `memcpy` avoids the sometimes slow
/// instruction `rep movsb`.
const COPY_BYTES: usize = 2 * 1024;

/// Appends all of the connection's decrypted data to `plain`.
pub(crate) fn take_plaintext(
    connection: &mut Connection,
    plain: &mut Vec<u8>,
) -> Result<(), Error> {
    let mut reader = connection.reader();
    loop {
        let taken = match reader.fill_buf() {
            Ok([]) => return Ok(()),
            Ok(chunk) => {
                append(plain, chunk);
                chunk.len()
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(Error::protocol(error)),
        };
        reader.consume(taken);
    }
}

/// Appends in pieces small enough that `memcpy` does not use `rep movsb`. On some processors that
/// instruction is many times slower when source and destination are less than 32 bytes apart modulo
/// the page size.
fn append(plain: &mut Vec<u8>, chunk: &[u8]) {
    plain.reserve(chunk.len());
    for piece in chunk.chunks(COPY_BYTES) {
        plain.extend_from_slice(piece);
    }
}
