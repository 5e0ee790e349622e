//! Members join and work while their ports are flooded.

use crate::pair::{Flight, Table, Voice, address, key, node};
use ztransport_gossip::limits::HEADER_BYTES;
use ztransport_gossip::wire::{Kind, Message};

/// Datagrams of one flood: more than were looked at in a second when that was rationed.
const FLOOD: u64 = 5_000;

/// Lets somebody join while `flood` comes to both sides after every exchange, and asserts that it
/// needs no second attempt.
fn join_through(table: &mut Table, flood: &[Flight]) {
    let pour = |table: &mut Table| {
        for flight in flood {
            // Only copies of greetings are taken.
            let _ = table.deliver(flight).expect("it is for a member");
        }
        table.nodes.iter_mut().for_each(|node| {
            crate::pair::sent(node);
        });
    };
    let newcomer = table.nodes.len();
    table.nodes.push(node(newcomer as u8 + 1));
    pour(table);
    let now = table.now;
    let joining = table.nodes[newcomer].join(now, &[address(1)]);
    joining.expect("one seed");
    for _ in 0..4 {
        let flights: Vec<Flight> = table.nodes.iter_mut().flat_map(crate::pair::sent).collect();
        pour(table);
        for flight in flights {
            let _ = table.deliver(&flight);
        }
    }
    assert!(table.nodes[newcomer].is_joined());
}

#[test]
fn g_8_forgeries_used_up_what_newcomers_need() {
    let mut table = Table::joined(2);
    let forgery = |number: u64| {
        let kinds = [Kind::Hello, Kind::HelloReply, Kind::Sealed];
        let mut stranger = Voice::new(1 + number, &key(2));
        let bytes = stranger.say_as(kinds[number as usize % 3], 0, &[]);
        let bytes = [&bytes[..HEADER_BYTES], &[0; 60]].concat();
        let (from, to) = (address(99), address([1, 3][number as usize % 2]));
        Flight { from, to, bytes }
    };
    let flood: Vec<Flight> = (0..FLOOD).map(forgery).collect();
    join_through(&mut table, &flood);
}

#[test]
fn g_20_copies_of_a_greeting_used_up_the_answers_for_newcomers() {
    let mut table = Table::joined(2);
    let hello = Message::Hello {
        generation: 1,
        name: "recorded",
    };
    let bytes = Voice::new(77, &key(1)).say_as(Kind::Hello, 0, &[hello]);
    let (from, to) = (address(99), address(1));
    let copy = Flight { from, to, bytes };
    let flood = vec![copy; FLOOD as usize];
    join_through(&mut table, &flood);
}
