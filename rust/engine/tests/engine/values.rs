//! User data on a node, a peer or a connection is returned when its owner ends.

use crate::pair::{Observed, Side, connected, drive, send_request};
use ztransport_engine::{ConnectionKey, PeerEvent, PeerKey};
use ztransport_proto::event::Event;

/// Returns a server that has received one request, and has attached a string to the caller's peer
/// and connection.
fn server_with_values() -> ([Side; 2], PeerKey, ConnectionKey) {
    let server = Side::new("server", None);
    let (mut sides, peer) = connected(server, Side::new("client", None), "127.0.0.1:0");
    send_request(&mut sides[1], peer, 1);
    let mut from = None;
    drive(&mut sides, |sides| {
        from = sides[0].seen.iter().find_map(|seen| match seen {
            Observed::Event(from, Event::Request { .. }, _) => Some(*from),
            _ => None,
        });
        from.is_some()
    });
    let (server, from) = (&mut sides[0], from.unwrap());
    let caller = server.last;
    server.engine.peer_value(caller).unwrap().set("peer");
    server
        .engine
        .connection_value(from)
        .unwrap()
        .set("connection");
    (sides, caller, from)
}

/// Returns the strings that were attached as user data and have come back with the final events of
/// connections and peers, in order.
fn returned(side: &mut Side) -> Vec<&'static str> {
    let texts = side.seen.iter_mut().filter_map(|seen| match seen {
        Observed::PeerEvent(_, PeerEvent::Ended { value, .. }) => value.take(),
        Observed::PeerEvent(_, PeerEvent::Down { gone, .. }) => gone.as_mut()?.take(),
        _ => None,
    });
    texts.collect()
}

#[test]
fn user_data_on_a_peer_or_connection_is_returned_with_the_event_that_ends_it() {
    let (mut sides, caller, from) = server_with_values();
    let client = sides[1].node;
    sides[1].engine.close_node(client);
    drive(&mut sides, |sides| {
        let is_gone = |n: &&PeerEvent| matches!(n, PeerEvent::Down { gone: Some(_), .. });
        sides[0].peer_events().iter().any(is_gone)
    });
    assert_eq!(returned(&mut sides[0]), ["connection", "peer"]);
    assert!(sides[0].engine.peer_value(caller).is_none());
    assert!(sides[0].engine.connection_value(from).is_none());
}

#[test]
fn user_data_on_a_closed_peer_or_connection_is_readable_until_its_end_is_reported() {
    let (mut sides, caller, from) = server_with_values();
    let server = &mut sides[0];
    server.engine.node_value(server.node).unwrap().set("node");
    let mut kept = server.engine.close_node(server.node);
    assert_eq!(kept.take(), Some("node"));
    let peer = server.engine.peer_value(caller).unwrap();
    assert_eq!(peer.get_mut(), Some(&mut "peer"));
    let connection = server.engine.connection_value(from).unwrap();
    assert_eq!(connection.get_mut(), Some(&mut "connection"));
    assert_eq!(server.engine.take_values().len(), 2);
}

#[test]
fn get_or_default_initialises_once_and_keeps_a_value_of_another_type() {
    let mut value = ztransport_engine::Value::default();
    *value.get_or_default::<u32>().unwrap() += 7;
    assert_eq!(value.get_or_default::<String>(), None);
    assert_eq!(value.get_or_default::<u32>(), Some(&mut 7));
}
