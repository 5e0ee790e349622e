//! Reads a certificate, key or CRL file completely, within a size limit, into memory that is
//! zeroized on drop.

use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use zeroize::Zeroizing;

use crate::config::{SOURCE_BYTES_MAX, Source};
use crate::error::Error;

pub(crate) const TRUST_OPTION: &str = "trust";
/// The remedy for a trust file that is refused because it has no certificate.
pub(crate) const TRUST_NOBODY: &str =
    "add a certificate, or to trust nobody, write only a comment line that begins with #, in UTF-8";

/// The file permission bits for "others".
const MODE_OTHERS: u32 = 0o007;
/// The write permission bit for "others".
const MODE_OTHERS_WRITE: u32 = 0o002;
/// The file permission bits for the group.
const MODE_GROUP: u32 = 0o070;

/// The bytes read from a [`Source`].
pub(crate) struct Content {
    /// The name for error messages: the file's path, or the option if bytes were given.
    pub(crate) name: String,
    pub(crate) bytes: Zeroizing<Vec<u8>>,
    /// Permission bits of the file.
    mode: Option<u32>,
}

impl Content {
    pub(crate) fn read(source: &Source, option: &str) -> Result<Self, Error> {
        Self::read_up_to(source, option, SOURCE_BYTES_MAX)
    }

    pub(crate) fn read_up_to(
        source: &Source,
        option: &str,
        bytes_max: usize,
    ) -> Result<Self, Error> {
        let name = name(source, option);
        let (bytes, mode) = match source {
            Source::Bytes(bytes) => (Zeroizing::new(bytes.clone()), None),
            Source::Path(path) => {
                let read = read_file(path, bytes_max);
                let (bytes, mode) = read.map_err(|why| Error::configuration(&name, why))?;
                (bytes, Some(mode))
            }
        };
        let content = Self { name, bytes, mode };
        match content.bytes.len() {
            0 if option == TRUST_OPTION => Err(content.error(format!("is empty; {TRUST_NOBODY}"))),
            0 => Err(content.error("is empty")),
            size if size <= bytes_max => Ok(content),
            _ => Err(content.error(format!("is larger than {bytes_max} bytes"))),
        }
    }

    /// A configuration error about this source.
    pub(crate) fn error(&self, reason: impl Into<String>) -> Error {
        Error::configuration(&self.name, reason)
    }

    pub(crate) fn is_world_accessible(&self) -> bool {
        self.mode.is_some_and(|mode| mode & MODE_OTHERS != 0)
    }

    pub(crate) fn is_world_writable(&self) -> bool {
        self.mode.is_some_and(|mode| mode & MODE_OTHERS_WRITE != 0)
    }

    pub(crate) fn is_group_accessible(&self) -> bool {
        self.mode.is_some_and(|mode| mode & MODE_GROUP != 0)
    }
}

/// The name of `source` in error messages: its path, or `option` if it is bytes.
pub(crate) fn name(source: &Source, option: &str) -> String {
    match source {
        Source::Path(path) => path.display().to_string(),
        Source::Bytes(_) => option.to_owned(),
    }
}

/// Reads a file and its permission bits, following symlinks. Only regular files are opened, because
/// a pipe would block and a device may be endless. A file that changes during the read is an error,
/// since the bytes could mix two versions.
fn read_file(path: &Path, bytes_max: usize) -> Result<(Zeroizing<Vec<u8>>, u32), String> {
    let text = |error: io::Error| error.to_string();
    check_regular(&path.metadata().map_err(text)?)?;
    let mut file = File::open(path).map_err(text)?;
    let before = file.metadata().map_err(text)?;
    check_regular(&before)?;
    let bytes = read_capped(&mut file, &before, bytes_max).map_err(text)?;
    let after = file.metadata().map_err(text)?;
    let state = |of: &Metadata| (of.len(), of.mtime(), of.mtime_nsec());
    if state(&before) != state(&after) {
        return Err("changed while it was read; replace files by renaming new ones".to_owned());
    }
    Ok((bytes, before.mode()))
}

fn check_regular(metadata: &Metadata) -> Result<(), String> {
    match metadata {
        found if found.is_dir() => Err("is a directory, not a file".to_owned()),
        found if !found.is_file() => Err("is not a regular file".to_owned()),
        _ => Ok(()),
    }
}

/// Reads at most one byte past the size limit, so that the caller can detect an oversized file. The
/// buffer is allocated once, because reallocation would leave copies that are not zeroized.
fn read_capped(
    file: &mut File,
    metadata: &Metadata,
    bytes_max: usize,
) -> io::Result<Zeroizing<Vec<u8>>> {
    let most = bytes_max + 1;
    let expected = usize::try_from(metadata.len()).unwrap_or(most).min(most);
    let mut bytes = Zeroizing::new(Vec::with_capacity(expected + 1));
    file.take(expected as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}
