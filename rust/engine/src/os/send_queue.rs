//! Asks the kernel for the length of a TCP connection's send queue, as `ss` does.
//!
//! `SIOCOUTQ` returns the same number, but neither rustix nor socket2 has a safe wrapper for it. The
//! messages are those of sock_diag(7).

use std::io::Read;
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};

const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
/// The size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// The offset of `idiag_wqueue` in the reply.
const QUEUE_OFFSET: usize = 76;

/// The bytes that were written to `socket` and that the peer's kernel has not acknowledged. `None`
/// if it is no connected TCP socket, or a sandbox forbids the query.
pub(super) fn unacknowledged_bytes(socket: &Socket) -> Option<u32> {
    let local = socket.local_addr().ok()?.as_socket()?;
    let remote = socket.peer_addr().ok()?.as_socket()?;
    let protocol = Some(Protocol::from(NETLINK_SOCK_DIAG));
    let mut kernel = Socket::new(AF_NETLINK.into(), Type::DGRAM.nonblocking(), protocol).ok()?;
    // The kernel has queued its reply when `send` returns.
    kernel.send(&request(local, remote)).ok()?;
    let mut reply = [0; QUEUE_OFFSET + 4];
    kernel.read_exact(&mut reply).ok()?;
    let is_error = reply[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    let queued = reply.last_chunk().filter(|_| !is_error)?;
    Some(u32::from_ne_bytes(*queued))
}

fn request(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    let family = i32::from(Domain::for_address(local)) as u8;
    let interface = match local {
        SocketAddr::V4(_) => 0,
        SocketAddr::V6(address) => address.scope_id(),
    };
    let fields: [&[u8]; 12] = [
        &REQUEST_BYTES.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8], // sequence number and sender
        &[family, i32::from(Protocol::TCP) as u8, 0, 0],
        &[0xff; 4], // any state
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &padded(local.ip()),
        &padded(remote.ip()),
        &interface.to_ne_bytes(),
        &[0xff; 8], // any cookie
    ];
    fields.concat()
}

fn padded(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(address) => address.octets(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_queue_holds_what_a_peer_that_does_not_read_cannot_accept() {
        // A machine may lack IPv6.
        let listeners = ["127.0.0.1:0", "[::1]:0"].map(TcpListener::bind);
        for listener in listeners.into_iter().flatten() {
            let socket = Socket::from(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
            assert_eq!(unacknowledged_bytes(&socket), Some(0));
            socket.set_nonblocking(true).unwrap();
            let written = socket.send(&vec![0; 32 << 20]).unwrap();
            let queued = unacknowledged_bytes(&socket).unwrap() as usize;
            assert!((1..=written).contains(&queued), "{queued} of {written}");
        }
    }
}
