//! Listening sockets, before a node accepts their connections.

use std::io;
use std::net::ToSocketAddrs;
use std::path::Path;

use socket2::SockAddr;

use crate::address::Address;
use crate::error::{Failure, FailureKind};
use crate::os::{Os, Socket, SocketFile, System};

/// A listening socket that no node accepts connections from yet. Clients that connect meanwhile
/// wait in the kernel's backlog.
pub struct Listening<O: Os = System> {
    pub(super) socket: O::Socket,
    /// The file of a Unix socket.
    pub(super) file: Option<SocketFile>,
    pub(super) address: String,
}

impl<O: Os> std::fmt::Debug for Listening<O> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Listening({})", self.address)
    }
}

impl Listening {
    /// Listens without an engine; see [`Engine::accept_from`](crate::Engine::accept_from).
    ///
    /// # Errors
    /// As for [`Engine::listen_shared`](crate::Engine::listen_shared).
    pub fn open(address: &str, reuse_port: bool) -> Result<Self, Failure> {
        let os = System::new().map_err(|error| Failure::listening(address, &error))?;
        Self::on(&os, address, reuse_port)
    }
}

impl<O: Os> Listening<O> {
    pub(super) fn on(os: &O, address: &str, reuse_port: bool) -> Result<Self, Failure> {
        let address = Address::parse(address)?;
        let (socket, file) = match &address {
            Address::Unix(_) if reuse_port => {
                let text =
                    "reuse_port needs a TCP address: processes cannot share a Unix socket's path";
                return Err(Failure::new(FailureKind::Configuration, text));
            }
            Address::Unix(path) => (listen_unix(os, path)?, SocketFile::at(path)),
            _ => (listen_ip(os, &address, reuse_port)?, None),
        };
        let ip = socket.local_ip().map(|ip| ip.to_string());
        Ok(Self {
            socket,
            file,
            address: ip.unwrap_or_else(|| address.to_string()),
        })
    }

    /// The address, with the port that was bound.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Closes the socket, and removes its file if it has one.
    pub fn close(self) {
        if let Some(file) = &self.file {
            file.remove();
        }
    }
}

fn listen_ip<O: Os>(os: &O, address: &Address, reuse_port: bool) -> Result<O::Socket, Failure> {
    let text = address.to_string();
    let failed = |error| Failure::listening(&text, &error);
    let mut last = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for candidate in text.to_socket_addrs().map_err(failed)? {
        let listening = match reuse_port {
            true => os.listen_shared(&candidate.into()),
            false => os.listen(&candidate.into()),
        };
        match listening {
            Ok(socket) => return Ok(socket),
            Err(error) => last = error,
        }
    }
    Err(failed(last))
}

/// Listens on a Unix socket. A stale socket file without a listener, as a killed process leaves
/// behind, is replaced. Any other file is left alone.
fn listen_unix<O: Os>(os: &O, path: &Path) -> Result<O::Socket, Failure> {
    let failed = |error| Failure::listening(&format!("unix:{}", path.display()), &error);
    let address = SockAddr::unix(path).map_err(failed)?;
    match os.listen(&address) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let file = SocketFile::at(path);
            if file.is_none() && path.symlink_metadata().is_ok() {
                let remedy = "a file that is not a socket has this path: choose another path";
                return Err(failed(error).with_remedy(remedy));
            }
            // Only a refusal shows that nothing listens. A connect also fails if a listener's
            // backlog is full, or if this user may not use the socket.
            let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
            match file {
                Some(stale) if os.connect(&address).is_err_and(is_refused) => stale.remove(),
                _ => return Err(failed(error)),
            }
            os.listen(&address).map_err(failed)
        }
        result => result.map_err(failed),
    }
}
