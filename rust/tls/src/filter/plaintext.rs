//! Moves decrypted bytes out of rustls.

use std::io::{self, BufRead};

use rustls::Connection;

use crate::error::Error;
use crate::filter::copies::append;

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
