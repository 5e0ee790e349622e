//! A public CA admits a client only if names are granted.

use rustls::pki_types::CertificateDer;
use ztransport_tls::{ClientAuth, ErrorKind, Options, TrustSource};

use crate::pair::Pair;
use crate::pki::{Ca, Node, bytes, dns, expired, load};

/// A public root and its issuing CA, as Let's Encrypt has them.
struct Public {
    root: Ca,
    issuing: Ca,
}

impl Public {
    fn new() -> Self {
        let root = Ca::new("public root");
        let issuing = root.intermediate("public issuing", |_| {});
        Self { root, issuing }
    }

    /// The options of a listener that requires client certificates, and knows the root as public.
    fn listener(&self, own: &Node, trust: Vec<TrustSource>) -> Options {
        let der = CertificateDer::from(pem::parse(self.root.pem()).unwrap().into_contents());
        let root = webpki::anchor_from_trusted_cert(&der).unwrap().to_owned();
        Options {
            trust,
            client_auth: ClientAuth::Required,
            public_roots: vec![root].leak(),
            ..own.options()
        }
    }

    fn trusted(&self) -> Options {
        self.listener(&self.issuing.issue(), vec![TrustSource::Chain])
    }
}

fn named(pem: &str) -> TrustSource {
    TrustSource::Source(bytes(pem))
}

fn admits(listener: &Options, client: &Node) -> bool {
    let dialer = Options {
        trust: vec![TrustSource::Source(
            listener.certificate_chain.clone().unwrap(),
        )],
        ..client.options()
    };
    let mut pair = Pair::new(&load(&dialer), &load(listener));
    pair.exchange();
    let Some(error) = pair.listener.error else {
        return pair.listener.filter.is_peer_authenticated();
    };
    assert_eq!(*error.kind(), ErrorKind::UntrustedIssuer);
    assert!(error.to_string().contains("is a public CA"), "{error}");
    false
}

#[test]
fn a_public_ca_admits_no_client_from_any_source_while_a_private_one_does() {
    let (public, private) = (Public::new(), Ca::new("private"));
    let (root, issuing) = (public.root.trust(), public.issuing.trust());
    for source in [TrustSource::Chain, root, issuing] {
        let mut listener = public.listener(&public.issuing.issue(), vec![source, private.trust()]);
        for client_auth in [ClientAuth::Required, ClientAuth::Optional] {
            listener.client_auth = client_auth;
            assert!(!admits(&listener, &public.issuing.issue()));
            assert!(admits(&listener, &private.issue()));
        }
    }
}

#[test]
fn only_patterns_with_a_fixed_part_grant_names() {
    let public = Public::new();
    let name = |params: &mut rcgen::CertificateParams| params.subject_alt_names = vec![dns("a.b")];
    let client = public.issuing.issue_with(name);
    for (patterns, is_admitted) in [
        (&["a.b"][..], true),
        (&["*.b", "!c.b"], true),
        (&["!c.b"], false),
        (&["a.b", "**"], false),
        (&["*.*", "spiffe://**"], false),
    ] {
        let listener = Options {
            allowed_identities: patterns.iter().map(|&one| one.to_owned()).collect(),
            ..public.trusted()
        };
        assert_eq!(admits(&listener, &client), is_admitted, "{patterns:?}");
    }
    for (pattern, is_admitted) in [("{node_id}.b", true), ("{node_id}", false)] {
        let listener = Options {
            node_identities: vec![("*".to_owned(), pattern.to_owned())],
            ..public.trusted()
        };
        assert_eq!(admits(&listener, &client), is_admitted, "{pattern}");
    }
}

/// Connects `client` to an application that checks the names from public CAs itself.
fn checked(mut listener: Options, client: &Node) -> (Options, Pair) {
    (listener.client_auth, listener.checks_public_names) = (ClientAuth::Optional, true);
    let own = TrustSource::Source(listener.certificate_chain.clone().unwrap());
    let dialer = Options {
        trust: vec![own],
        ..client.options()
    };
    let pair = Pair::established(&load(&dialer), &load(&listener));
    (listener, pair)
}

#[test]
fn a_client_whose_names_the_application_checks_is_not_authenticated() {
    let (public, private) = (Public::new(), Ca::new("private"));
    for (client, is_public) in [(public.issuing.issue(), true), (private.issue(), false)] {
        let listener =
            public.listener(&private.issue(), vec![public.root.trust(), private.trust()]);
        let (listener, pair) = checked(listener, &client);
        let session = pair.listener.filter.session().unwrap();
        assert_eq!(pair.listener.filter.is_peer_authenticated(), !is_public);
        assert_eq!(session.public_identity.is_some(), is_public);
        assert_eq!(session.identity.is_none(), is_public);
        assert_eq!(session.peer_certificates.is_empty(), is_public);
        let required = Options {
            client_auth: ClientAuth::Required,
            ..listener
        };
        assert_eq!(admits(&required, &client), !is_public);
    }
}

#[test]
fn a_client_that_loses_its_pin_is_distrusted_although_a_public_ca_still_admits_it() {
    let public = Public::new();
    let client = public.issuing.issue();
    let trust = vec![public.root.trust(), named(&client.leaf)];
    let (mut listener, mut pair) =
        checked(public.listener(&public.issuing.issue(), trust), &client);
    assert!(pair.listener.filter.is_peer_authenticated());
    listener.trust.pop();
    assert!(pair.listener.filter.is_distrusted_by(&load(&listener)));
}

#[test]
fn a_pin_admits_a_customer_of_a_public_ca() {
    let public = Public::new();
    let pinned = public.issuing.issue();
    let trust = vec![TrustSource::Chain, named(&pinned.leaf)];
    assert!(admits(
        &public.listener(&public.issuing.issue(), trust),
        &pinned
    ));
}

#[test]
fn a_node_that_refuses_a_public_cas_clients_still_dials_its_servers() {
    let public = Public::new();
    Pair::established(&load(&public.trusted()), &public.issuing.issue().material());
}

#[test]
fn a_ca_two_levels_below_a_public_root_is_public() {
    let public = Public::new();
    let lower = public.issuing.intermediate("lower", |_| {});
    let listener = public.listener(&lower.issue(), vec![lower.trust(), public.issuing.trust()]);
    assert!(!admits(&listener, &lower.issue()));
    assert!(load(&listener).sole_public_ca().is_some());
}

#[test]
fn a_retired_root_that_has_cross_signed_a_public_one_admits_none_of_its_customers() {
    let retired = Ca::new("retired");
    let root = retired.intermediate("public root", |_| {});
    let issuing = root.intermediate("public issuing", |_| {});
    let public = Public { root, issuing };
    let mut client = public.issuing.issue();
    client.chain += &public.root.pem();
    let own = Ca::new("private").issue();
    assert!(!admits(
        &public.listener(&own, vec![retired.trust()]),
        &client
    ));
    let both = public.listener(&own, vec![retired.trust(), public.root.trust()]);
    assert!(!admits(&both, &retired.issue()));
}

#[test]
fn a_private_ca_with_the_name_of_a_public_one_is_private() {
    let (public, namesake) = (Public::new(), Public::new());
    let listener = public.listener(&namesake.issuing.issue(), vec![TrustSource::Chain]);
    assert!(admits(&listener, &namesake.issuing.issue()));
    assert_eq!(load(&listener).sole_public_ca(), None);
}

#[test]
fn a_public_ca_is_alone_unless_another_ca_or_a_chosen_pin_is_trusted() {
    let public = Public::new();
    let (own, self_signed) = (public.issuing.issue(), Node::self_signed(false, |_| {}));
    for (own, other, is_alone) in [
        (&own, TrustSource::Chain, true),
        (&own, Ca::new_with("old", expired).trust(), true),
        (&own, Ca::new("private").trust(), false),
        (&own, named(&own.chain), false),
        (&self_signed, TrustSource::Chain, false),
    ] {
        let listener = public.listener(own, vec![public.root.trust(), other]);
        assert_eq!(load(&listener).sole_public_ca().is_some(), is_alone);
    }
}
