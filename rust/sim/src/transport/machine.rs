//! Implements [`Os`] on the simulated kernel.

use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use ztransport_engine::Failure;
use ztransport_engine::os::{Clock, Os, PeerIdentity, Ready, SockAddr, Socket, Source};
use ztransport_proto::time::Time;

use super::identity::Shown;
use super::kernel::Kernel;
use super::socket::{EAGAIN, EndId};

/// What one process sees of its machine.
#[derive(Clone)]
pub(super) struct Machine {
    pub(super) kernel: Rc<RefCell<Kernel>>,
    pub(super) owner: u32,
    pub(super) ip: IpAddr,
}

/// A socket of a process. It is closed when it is dropped.
pub(super) struct Handle {
    kernel: Rc<RefCell<Kernel>>,
    end: EndId,
}

/// The clock of a process.
pub(super) struct Watch(Machine);

impl Machine {
    fn handle(&self, end: EndId) -> Handle {
        let kernel = Rc::clone(&self.kernel);
        Handle { kernel, end }
    }

    fn set_watch(&self, socket: &Handle, watch: Option<(Source, bool, bool)>) {
        if let Some(end) = self.kernel.borrow_mut().end(socket.end) {
            end.watch = watch;
        }
    }
}

/// Simulated machines have IP addresses only.
fn ip_of(address: &SockAddr) -> io::Result<SocketAddr> {
    let ip = address.as_socket();
    ip.ok_or_else(|| io::ErrorKind::Unsupported.into())
}

impl Os for Machine {
    type Socket = Handle;
    type Clock = Watch;

    fn clock(&self) -> io::Result<Watch> {
        Ok(Watch(self.clone()))
    }

    fn seed(&self) -> u64 {
        self.kernel.borrow_mut().random.word() | 1
    }

    fn connect(&self, address: &SockAddr) -> io::Result<Handle> {
        let to = ip_of(address)?;
        let end = self.kernel.borrow_mut().connect(self.owner, self.ip, to);
        Ok(self.handle(end))
    }

    fn listen(&self, address: &SockAddr) -> io::Result<Handle> {
        let at = ip_of(address)?;
        let end = self.kernel.borrow_mut().listen(self.owner, at)?;
        Ok(self.handle(end))
    }

    fn add(&self, socket: &Handle, source: Source, writable: bool) -> io::Result<()> {
        self.watch(socket, source, true, writable)
    }

    fn watch(
        &self,
        socket: &Handle,
        source: Source,
        readable: bool,
        writable: bool,
    ) -> io::Result<()> {
        self.set_watch(socket, Some((source, readable, writable)));
        Ok(())
    }

    fn remove(&self, socket: &Handle) {
        self.set_watch(socket, None);
    }

    fn wait(&self, ready: &mut Vec<Ready>) -> io::Result<()> {
        self.kernel.borrow_mut().wait(self.owner, ready);
        Ok(())
    }
}

impl Clock for Watch {
    fn now(&self) -> Time {
        Time::from_nanos(self.0.kernel.borrow_mut().clock(self.0.owner))
    }

    fn wake_after(&mut self, nanos: u64) -> io::Result<()> {
        let mut kernel = self.0.kernel.borrow_mut();
        kernel.set_alarm(self.0.owner, Some(nanos));
        Ok(())
    }

    fn acknowledge(&mut self) {
        self.0.kernel.borrow_mut().set_alarm(self.0.owner, None);
    }
}

impl Socket for Handle {
    fn accept(&self) -> io::Result<(Handle, Option<IpAddr>)> {
        let accepted = self.kernel.borrow_mut().accept(self.end);
        let (end, from) = accepted.ok_or_else(|| io::Error::from_raw_os_error(EAGAIN))?;
        let kernel = Rc::clone(&self.kernel);
        Ok((Handle { kernel, end }, Some(from)))
    }

    fn tune(&self, _dead_after: Duration) -> io::Result<()> {
        Ok(())
    }

    fn connected(&self) -> io::Result<()> {
        let mut kernel = self.kernel.borrow_mut();
        match kernel.end(self.end).and_then(|end| end.error.take()) {
            Some(errno) => Err(io::Error::from_raw_os_error(errno)),
            None => Ok(()),
        }
    }

    fn read(&self, into: &mut Vec<u8>, room: usize) -> io::Result<usize> {
        self.kernel.borrow_mut().read(self.end, into, room)
    }

    fn abandon(&self) {
        if let Some(end) = self.kernel.borrow_mut().end(self.end) {
            end.is_abandoned = true;
        }
    }

    fn finish_writing(&self) {
        self.kernel.borrow_mut().finish_writing(self.end);
    }

    fn local_ip(&self) -> Option<SocketAddr> {
        let mut kernel = self.kernel.borrow_mut();
        kernel.end(self.end).map(|end| end.local)
    }

    fn peer_ip(&self) -> Option<SocketAddr> {
        let mut kernel = self.kernel.borrow_mut();
        kernel.end(self.end).map(|end| end.remote)
    }

    fn peer_identity<'a>(&'a self, _tls: &'a dyn PeerIdentity) -> &'a dyn PeerIdentity {
        self
    }
}

impl Handle {
    /// Reads the certificate that the peer has presented, if it has one, with the present time.
    fn certificate<T>(&self, read: impl FnOnce(&Shown, u64) -> T) -> Option<T> {
        let mut kernel = self.kernel.borrow_mut();
        let now = kernel.now;
        Some(read(kernel.end(self.end)?.shown.as_ref()?, now))
    }
}

impl PeerIdentity for Handle {
    fn is_plain(&self) -> bool {
        !self.is_proven()
    }

    fn is_proven(&self) -> bool {
        self.certificate(|_, _| ()).is_some()
    }

    fn is_alpn_agreed(&self) -> Option<bool> {
        self.certificate(|shown, _| shown.is_alpn_agreed())
    }

    fn expires_in(&self) -> Option<Duration> {
        self.certificate(Shown::expires_in)
    }

    fn check_claim(&self, node_id: &str, roles: &[String]) -> Result<(), Failure> {
        self.certificate(|shown, _| shown.check_claim(node_id, roles))
            .unwrap_or(Ok(()))
    }
}

impl io::Write for Handle {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.kernel.borrow_mut().write(self.end, bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.kernel.borrow_mut().close(self.end);
    }
}
