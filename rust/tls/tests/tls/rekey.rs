//! Traffic keys are updated at their record limit, without affecting the data.

use std::sync::Arc;

use ztransport_tls::{Material, Options, RECORD_OVERHEAD_BYTES, RECORD_PLAINTEXT_BYTES_MAX};

use crate::pair::{Pair, drain};
use crate::pki::{Ca, load};

const KEY_UPDATE_BYTES: usize = RECORD_OVERHEAD_BYTES + 5;

fn rekeying(records: u64) -> Arc<Material> {
    load(&Options {
        rekey_records: records,
        ..Ca::new("ca").issue().options()
    })
}

/// Sends 100,000 TLS records with a key update after every 1,000.
#[test]
fn no_data_is_lost_across_a_hundred_key_updates() {
    let material = rekeying(1_000);
    let mut pair = Pair::established(&material, &material);
    let (mut carried, mut expected) = (0, 0_u32);
    for round in 0..1_000_u32 {
        for message in 0..100 {
            let number = round * 100 + message;
            pair.dialer.filter.seal(&number.to_be_bytes()).unwrap();
        }
        // Also send in the other direction, so that the server's KeyUpdates are exercised.
        pair.listener.filter.seal(&round.to_be_bytes()).unwrap();
        let records = drain(&mut pair.dialer.filter);
        carried += records.len();
        pair.listener.receive(&records);
        pair.exchange();
        for number in pair.listener.plain.drain(..).collect::<Vec<_>>().chunks(4) {
            assert_eq!(number, expected.to_be_bytes());
            expected += 1;
        }
    }
    pair.assert_established();
    assert_eq!(expected, 100_000);
    let replies = (0..1_000_u32).flat_map(u32::to_be_bytes);
    assert!(pair.dialer.plain.into_iter().eq(replies));
    // There are 99 KeyUpdates, not 100: the last key has reached its record limit, but would only
    // be updated before a further record.
    let sealed = 100_000 * (4 + RECORD_OVERHEAD_BYTES);
    assert_eq!(carried, sealed + 99 * KEY_UPDATE_BYTES);
}

#[test]
fn one_large_message_can_span_several_key_updates() {
    let material = rekeying(2);
    let mut pair = Pair::established(&material, &material);
    let message: Vec<u8> = (0..20 * RECORD_PLAINTEXT_BYTES_MAX + 1)
        .map(|index| (index % 251) as u8)
        .collect();
    pair.dialer.filter.seal(&message).unwrap();
    assert_eq!(
        pair.dialer.filter.pending_bytes(),
        message.len() + 21 * RECORD_OVERHEAD_BYTES + 10 * KEY_UPDATE_BYTES
    );
    pair.exchange();
    assert_eq!(pair.listener.plain, message);
}

/// With `rekey_records` at 1, a KeyUpdate precedes every record but the first, in both directions.
#[test]
fn key_update_after_every_record_loses_no_data() {
    let material = rekeying(1);
    let mut pair = Pair::established(&material, &material);
    for round in 0..100_u8 {
        pair.dialer.filter.seal(&[round]).unwrap();
        pair.listener.filter.seal(&[round]).unwrap();
        pair.exchange();
    }
    pair.assert_established();
    let sent: Vec<u8> = (0..100).collect();
    assert_eq!(pair.listener.plain, sent);
    assert_eq!(pair.dialer.plain, sent);
}
