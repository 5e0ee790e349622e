//! Implements [`Os`] on the simulated kernel.

use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use ztransport_engine::Failure;
use ztransport_engine::os::{Clock, Os, PeerIdentity, Ready, SockAddr, Socket, Source};
use ztransport_proto::time::Time;

use super::Kernel;
use super::socket::{EAGAIN, SocketId, SocketState};
use crate::transport::identity::PresentedCertificate;

/// One process's interface to the simulated kernel.
#[derive(Clone)]
pub(crate) struct Machine {
    pub(crate) kernel: Rc<RefCell<Kernel>>,
    pub(crate) pid: u32,
    pub(crate) ip: IpAddr,
}

/// A process's handle to a simulated socket, which closes it when dropped.
pub(crate) struct SocketHandle {
    kernel: Rc<RefCell<Kernel>>,
    id: SocketId,
}

/// The virtual clock and timer of one process.
pub(crate) struct ProcessClock(Machine);

impl Machine {
    fn handle(&self, id: SocketId) -> SocketHandle {
        let kernel = Rc::clone(&self.kernel);
        SocketHandle { kernel, id }
    }

    fn set_watch(&self, socket: &SocketHandle, watch: Option<(Source, bool, bool)>) {
        if let Some(socket) = self.kernel.borrow_mut().socket(socket.id) {
            socket.watch = watch;
        }
    }
}

/// Converts an address, failing for Unix sockets, which are not simulated.
fn ip_of(address: &SockAddr) -> io::Result<SocketAddr> {
    let ip = address.as_socket();
    ip.ok_or_else(|| io::ErrorKind::Unsupported.into())
}

impl Os for Machine {
    type Socket = SocketHandle;
    type Clock = ProcessClock;

    fn clock(&self) -> io::Result<ProcessClock> {
        Ok(ProcessClock(self.clone()))
    }

    fn seed(&self) -> u64 {
        self.kernel.borrow_mut().random.word() | 1
    }

    fn connect(&self, address: &SockAddr) -> io::Result<SocketHandle> {
        let to = ip_of(address)?;
        let id = self.kernel.borrow_mut().connect(self.pid, self.ip, to);
        Ok(self.handle(id))
    }

    fn listen(&self, address: &SockAddr) -> io::Result<SocketHandle> {
        let at = ip_of(address)?;
        let id = self.kernel.borrow_mut().listen(self.pid, at)?;
        Ok(self.handle(id))
    }

    fn add(&self, socket: &SocketHandle, source: Source, writable: bool) -> io::Result<()> {
        self.watch(socket, source, true, writable)
    }

    fn watch(
        &self,
        socket: &SocketHandle,
        source: Source,
        readable: bool,
        writable: bool,
    ) -> io::Result<()> {
        self.set_watch(socket, Some((source, readable, writable)));
        Ok(())
    }

    fn remove(&self, socket: &SocketHandle) {
        self.set_watch(socket, None);
    }

    fn wait(&self, ready: &mut Vec<Ready>) -> io::Result<()> {
        self.kernel.borrow_mut().wait(self.pid, ready);
        Ok(())
    }
}

impl Clock for ProcessClock {
    fn now(&self) -> Time {
        Time::from_nanos(self.0.kernel.borrow_mut().clock(self.0.pid))
    }

    fn wake_after(&mut self, nanos: u64) -> io::Result<()> {
        let mut kernel = self.0.kernel.borrow_mut();
        kernel.set_alarm(self.0.pid, Some(nanos));
        Ok(())
    }

    fn acknowledge(&mut self) {
        self.0.kernel.borrow_mut().set_alarm(self.0.pid, None);
    }
}

impl Socket for SocketHandle {
    fn accept(&self) -> io::Result<(SocketHandle, Option<IpAddr>)> {
        let accepted = self.kernel.borrow_mut().accept(self.id);
        let (id, from) = accepted.ok_or_else(|| io::Error::from_raw_os_error(EAGAIN))?;
        let kernel = Rc::clone(&self.kernel);
        Ok((SocketHandle { kernel, id }, Some(from)))
    }

    fn set_options(&self, _dead_after: Duration) -> io::Result<()> {
        Ok(())
    }

    fn connected(&self) -> io::Result<()> {
        let mut kernel = self.kernel.borrow_mut();
        match kernel
            .socket(self.id)
            .and_then(|socket| socket.error.take())
        {
            Some(errno) => Err(io::Error::from_raw_os_error(errno)),
            None => Ok(()),
        }
    }

    fn read(&self, into: &mut Vec<u8>, bytes_max: usize) -> io::Result<usize> {
        self.kernel.borrow_mut().read(self.id, into, bytes_max)
    }

    fn ready(&self, _: Source, _: bool, _: bool) -> Option<Ready> {
        self.kernel.borrow().ready(self.id)
    }

    fn reset_on_close(&self) {
        if let Some(socket) = self.kernel.borrow_mut().socket(self.id) {
            socket.is_abandoned = true;
        }
    }

    fn shutdown_write(&self) {
        self.kernel.borrow_mut().shutdown_write(self.id);
    }

    fn local_ip(&self) -> Option<SocketAddr> {
        let mut kernel = self.kernel.borrow_mut();
        kernel.socket(self.id).map(|socket| socket.local)
    }

    fn peer_ip(&self) -> Option<SocketAddr> {
        let mut kernel = self.kernel.borrow_mut();
        let socket = kernel.socket(self.id)?;
        (socket.state != SocketState::Connecting).then_some(socket.remote)
    }

    fn peer_identity<'a>(&'a self, _tls: &'a dyn PeerIdentity) -> &'a dyn PeerIdentity {
        self
    }
}

impl SocketHandle {
    /// Calls `read` with the peer's certificate and the current time; `None` in plaintext.
    fn certificate<T>(&self, read: impl FnOnce(&PresentedCertificate, u64) -> T) -> Option<T> {
        let mut kernel = self.kernel.borrow_mut();
        let now = kernel.now;
        Some(read(kernel.socket(self.id)?.certificate.as_ref()?, now))
    }
}

impl PeerIdentity for SocketHandle {
    fn is_plain(&self) -> bool {
        !self.is_authenticated()
    }

    fn is_authenticated(&self) -> bool {
        self.certificate(|_, _| ()).is_some()
    }

    fn is_alpn_agreed(&self) -> Option<bool> {
        self.certificate(|certificate, _| certificate.is_alpn_agreed())
    }

    fn expires_in(&self) -> Option<Duration> {
        self.certificate(PresentedCertificate::expires_in)
    }

    fn check_claim(&self, node_id: &str, roles: &[String]) -> Result<(), Failure> {
        self.certificate(|certificate, _| certificate.check_claim(node_id, roles))
            .unwrap_or(Ok(()))
    }
}

impl io::Write for SocketHandle {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.kernel.borrow_mut().write(self.id, bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for SocketHandle {
    fn drop(&mut self) {
        self.kernel.borrow_mut().close(self.id);
    }
}
