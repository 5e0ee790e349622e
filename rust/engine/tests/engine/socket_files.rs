//! Which files a Unix listener may remove: a stale socket, and its own.

use std::io::ErrorKind;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use socket2::{Domain, SockAddr, Socket, Type};
use ztransport_engine::{Failure, FailureKind, Listening};

fn unused_path(name: &str) -> PathBuf {
    std::env::temp_dir().join(format!("zt-{name}-{}.sock", std::process::id()))
}

fn listen(path: &Path) -> Result<Listening, Failure> {
    Listening::open(&format!("unix:{}", path.display()), false)
}

#[test]
fn a_stale_socket_file_is_replaced_and_the_new_one_is_removed_on_close() {
    let path = unused_path("stale");
    drop(UnixListener::bind(&path).unwrap());
    let listening = listen(&path).unwrap();
    UnixStream::connect(&path).unwrap();
    listening.close();
    assert!(!path.exists());
}

#[test]
fn listening_on_the_path_of_a_regular_file_fails_and_keeps_the_file() {
    let path = unused_path("regular");
    std::fs::write(&path, "data").unwrap();
    let failure = listen(&path).unwrap_err();
    assert_eq!(failure.kind(), &FailureKind::AddressInUse);
    assert!(failure.remedy().contains("not a socket"), "{failure}");
    assert_eq!(std::fs::read(&path).unwrap(), b"data");
    std::fs::remove_file(path).unwrap();
}

#[test]
fn a_listener_with_a_full_backlog_keeps_its_socket_file() {
    let path = unused_path("busy");
    let address = SockAddr::unix(&path).unwrap();
    let socket = || Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None).unwrap();
    let busy = socket();
    busy.bind(&address).unwrap();
    busy.listen(1).unwrap();
    let clients: Vec<_> = (0..8).map(|_| socket()).collect();
    let full = clients
        .iter()
        .find_map(|client| client.connect(&address).err());
    assert_eq!(full.unwrap().kind(), ErrorKind::WouldBlock);
    let failure = listen(&path).unwrap_err();
    assert_eq!(failure.kind(), &FailureKind::AddressInUse);
    busy.accept().unwrap();
    socket().connect(&address).unwrap();
    std::fs::remove_file(path).unwrap();
}

#[test]
fn a_closing_listener_keeps_the_socket_file_of_its_successor() {
    let path = unused_path("successor");
    let first = listen(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    let successor = listen(&path).unwrap();
    first.close();
    UnixStream::connect(&path).unwrap();
    successor.close();
}
