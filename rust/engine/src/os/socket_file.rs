//! The file that a Unix listener creates, and removes when it closes.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// A socket file, identified by its inode, because another file may take over its path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SocketFile {
    path: PathBuf,
    device: u64,
    inode: u64,
}

impl SocketFile {
    /// Returns the socket file at `path`; `None` if there is another kind of file or none, as for
    /// an abstract socket. A symbolic link is not followed.
    pub(crate) fn at(path: &Path) -> Option<Self> {
        let found = path.symlink_metadata().ok()?;
        found.file_type().is_socket().then(|| Self {
            path: path.to_owned(),
            device: found.dev(),
            inode: found.ino(),
        })
    }

    /// Removes the socket file, unless another file has replaced it.
    pub(crate) fn remove(&self) {
        if Self::at(&self.path).as_ref() == Some(self) {
            // An error is ignored: a file that stays is stale, and the next listener deals with it.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}
