//! Which changes of the trust store withdraw the trust in an established connection's peer.

use std::sync::Arc;

use ztransport_tls::{ClientAuth, Options, TrustSource};

use crate::pair::Pair;
use crate::pki::{Ca, FixedClock, Node, bytes, dialer_options, expired, load, other_host_name};

fn named(pem: &str) -> TrustSource {
    TrustSource::Source(bytes(pem))
}

fn listener(own: &Node, trust: &[TrustSource]) -> Options {
    Options {
        trust: trust.to_vec(),
        client_auth: ClientAuth::Required,
        ..own.options()
    }
}

/// Connects `client` under the first of `steps`, and returns whether each later one distrusts it.
fn distrusted_by(client: &Node, steps: &[Options]) -> Vec<bool> {
    let dialer = Options {
        trust: vec![TrustSource::Source(
            steps[0].certificate_chain.clone().unwrap(),
        )],
        clock: steps[0].clock.clone(),
        ..client.options()
    };
    let mut pair = Pair::established(&load(&dialer), &load(&steps[0]));
    let check = |step| pair.listener.filter.is_distrusted_by(&load(step));
    steps[1..].iter().map(check).collect()
}

/// The same for steps that each trust one source.
fn distrusted(client: &Node, steps: &[TrustSource]) -> Vec<bool> {
    let own = Ca::new("listener").issue();
    let steps: Vec<_> = steps.chunks(1).map(|one| listener(&own, one)).collect();
    distrusted_by(client, &steps)
}

#[test]
fn a_peer_is_distrusted_for_as_long_as_its_pin_or_ca_is_missing() {
    let (ca, other) = (Ca::new("ca"), Ca::new("ca").trust());
    let client = ca.issue();
    for own in [ca.trust(), named(&client.leaf)] {
        let steps = [own.clone(), other.clone(), other.clone(), own];
        assert_eq!(distrusted(&client, &steps), [true, true, false]);
    }
}

#[test]
fn trust_can_move_from_a_pin_up_to_the_root_and_ends_with_that() {
    let root = Ca::new("root");
    let issuing = root.intermediate("issuing", |_| {});
    let (client, other) = (issuing.issue(), Ca::new("other").trust());
    let steps = [named(&client.leaf), issuing.trust(), root.trust(), other];
    assert_eq!(distrusted(&client, &steps), [false, false, true]);
}

#[test]
fn the_removal_of_a_root_reaches_a_client_that_presents_no_issuer() {
    let root = Ca::new("root");
    let issuing = root.intermediate("issuing", |_| {});
    let mut client = issuing.issue();
    client.chain.clone_from(&client.leaf);
    let both = named(&(root.pem() + &issuing.pem()));
    assert_eq!(
        distrusted(&client, &[both.clone(), issuing.trust()]),
        [false]
    );
    assert_eq!(distrusted(&client, &[both, root.trust()]), [true]);
}

#[test]
fn a_renewed_ca_is_not_a_removed_one_even_if_it_is_not_valid() {
    let ca = Ca::new("ca");
    let steps = [ca.trust(), ca.renewed("ca", expired).trust()];
    assert_eq!(distrusted(&ca.issue(), &steps), [false]);
}

#[test]
fn a_new_own_chain_distrusts_nobody_even_if_a_namesake_leaves_a_file() {
    let (old, new, namesake) = (Ca::new("ca"), Ca::new("ca"), Ca::new("ca"));
    let steps = [
        listener(&old.issue(), &[TrustSource::Chain, namesake.trust()]),
        listener(&new.issue(), &[TrustSource::Chain]),
    ];
    assert_eq!(distrusted_by(&old.issue(), &steps), [false]);
    let inherited = |ca: &Ca| TrustSource::InheritedChain(bytes(&ca.pem()));
    let steps = [inherited(&old), inherited(&new)];
    assert_eq!(distrusted(&old.issue(), &steps), [false]);
}

#[test]
fn a_ca_that_was_named_after_the_handshake_can_be_removed() {
    let (old, new) = (Ca::new("old"), Ca::new("new"));
    let steps = [
        listener(&old.issue(), &[TrustSource::Chain]),
        listener(&new.issue(), &[TrustSource::Chain, old.trust()]),
        listener(&new.issue(), &[TrustSource::Chain]),
    ];
    assert_eq!(distrusted_by(&old.issue(), &steps), [false, true]);
}

#[test]
fn a_peer_whose_certificate_has_expired_survives_a_move_of_trust() {
    let ca = Ca::new("ca");
    let (own, client) = (ca.issue(), ca.issue_with(expired));
    let before = Options {
        clock: Arc::new(FixedClock(client.not_before.unwrap())),
        ..listener(&own, &[named(&client.leaf)])
    };
    let steps = [before, listener(&own, &[ca.trust()])];
    assert_eq!(distrusted_by(&client, &steps), [false]);
}

#[test]
fn a_server_whose_pin_is_removed_needs_the_dialled_name() {
    let ca = Ca::new("ca");
    for (server, is_distrusted) in [(ca.issue(), false), (ca.issue_with(other_host_name), true)] {
        let pinning = load(&dialer_options(named(&server.leaf)));
        let mut filter = Pair::established(&pinning, &server.material())
            .dialer
            .filter;
        let next = load(&dialer_options(ca.trust()));
        assert_eq!(filter.is_distrusted_by(&next), is_distrusted);
    }
}
