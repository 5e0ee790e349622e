//! A minimal TCP relay: the benchmark's baseline for the cost of a proxy hop.
//!
//! One thread with one epoll descriptor forwards bytes as they arrive. Each [`Leg`] connects a
//! listening address to an upstream, and may terminate or originate TLS. The relay can also delay
//! upstream traffic, to emulate a network's round-trip time.
//!
//! ```
//! use std::io::{Read, Write};
//! use std::net::{TcpListener, TcpStream};
//! use std::time::Duration;
//! use ztransport_relay::{Leg, Relay};
//!
//! let upstream = TcpListener::bind("127.0.0.1:0")?;
//! let leg = Leg {
//!     listen: "127.0.0.1:0".parse()?,
//!     upstream: upstream.local_addr()?,
//!     material: None,
//!     upstream_tls: None,
//! };
//! let mut relay = Relay::bind(vec![leg], Duration::from_millis(1))?;
//! let mut client = TcpStream::connect(relay.addresses()?[0])?;
//! std::thread::spawn(move || relay.run());
//!
//! client.write_all(b"hello")?;
//! let mut received = [0; 5];
//! upstream.accept()?.0.read_exact(&mut received)?;
//! assert_eq!(&received, b"hello");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#[cfg(not(target_os = "linux"))]
compile_error!("ztransport is Linux only: on macOS or Windows, use a Linux container");

mod side;

mod pair;

mod delay;

mod serve;

pub use pair::HELD_BYTES_MAX;
pub use serve::{Leg, Relay};
