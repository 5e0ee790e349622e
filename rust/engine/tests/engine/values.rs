//! What the engine's user keeps with a node, a peer and a connection comes back when they end.

use crate::pair::{Seen, Side, ask, connected, drive};
use ztransport_engine::{ConnectionKey, PeerEvent, PeerKey};
use ztransport_proto::event::Event;

/// A server that has one request and keeps a text with whoever asked.
fn asked() -> ([Side; 2], PeerKey, ConnectionKey) {
    let server = Side::new("server", None);
    let (mut sides, peer) = connected(server, Side::new("client", None), "127.0.0.1:0");
    ask(&mut sides[1], peer, 1);
    let mut from = None;
    drive(&mut sides, |sides| {
        from = sides[0].seen.iter().find_map(|seen| match seen {
            Seen::Event(from, Event::Request { .. }, _) => Some(*from),
            _ => None,
        });
        from.is_some()
    });
    let (server, from) = (&mut sides[0], from.unwrap());
    let asker = server.last;
    server.engine.peer_value(asker).unwrap().set("peer");
    server.engine.connection_value(from).unwrap().set("link");
    (sides, asker, from)
}

/// The texts that have come back, in order.
fn returned(side: &mut Side) -> Vec<&'static str> {
    let texts = side.seen.iter_mut().filter_map(|seen| match seen {
        Seen::PeerEvent(_, PeerEvent::Ended { value, .. }) => value.take(),
        Seen::PeerEvent(_, PeerEvent::Down { gone, .. }) => gone.as_mut()?.take(),
        _ => None,
    });
    texts.collect()
}

#[test]
fn a_value_comes_back_with_the_last_that_is_told_of_its_owner() {
    let (mut sides, asker, from) = asked();
    let client = sides[1].node;
    sides[1].engine.close_node(client);
    drive(&mut sides, |sides| {
        let is_gone = |n: &&PeerEvent| matches!(n, PeerEvent::Down { gone: Some(_), .. });
        sides[0].notices().iter().any(is_gone)
    });
    assert_eq!(returned(&mut sides[0]), ["link", "peer"]);
    assert!(sides[0].engine.peer_value(asker).is_none());
    assert!(sides[0].engine.connection_value(from).is_none());
}

#[test]
fn a_value_can_be_read_until_its_end_was_told() {
    let (mut sides, asker, from) = asked();
    let server = &mut sides[0];
    server.engine.node_value(server.node).unwrap().set("node");
    let mut kept = server.engine.close_node(server.node);
    assert_eq!(kept.take(), Some("node"));
    let peer = server.engine.peer_value(asker).unwrap();
    assert_eq!(peer.get_mut(), Some(&mut "peer"));
    let link = server.engine.connection_value(from).unwrap();
    assert_eq!(link.get_mut(), Some(&mut "link"));
    assert_eq!(server.engine.take_values().len(), 2);
}

#[test]
fn a_default_is_made_once_and_replaces_no_other_value() {
    let mut value = ztransport_engine::Value::default();
    *value.get_or_default::<u32>().unwrap() += 7;
    assert_eq!(value.get_or_default::<String>(), None);
    assert_eq!(value.get_or_default::<u32>(), Some(&mut 7));
}
