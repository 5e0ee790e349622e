//! Presents arbitrary certificate chains in a handshake.
//!
//! The first byte of the input selects the role, who signs the certificates, and the node's
//! settings. The rest is the chain: of each certificate, the content of its signed part.
#![no_main]

use std::sync::{Arc, LazyLock};

use libfuzzer_sys::fuzz_target;
use rustls::NoKeyLog;
use webpki::EndEntityCert;
use ztransport_fuzz::{peer, pki};
use ztransport_tls::{Filter, Material, Options, Profile};

const DENIED: &str = "denied.example";
const PROFILES: [Profile; 5] = [
    Profile::Standard,
    Profile::Strict,
    Profile::Zeebe,
    Profile::Spiffe,
    Profile::Grpcio,
];

/// Each profile without and with restrictions, in turn.
static MATERIALS: LazyLock<Vec<Arc<Material>>> = LazyLock::new(|| {
    let both = |profile| {
        let open = Options {
            profile,
            ..pki::options()
        };
        let allowed = ["localhost", "*.example", "10.0.*.*", "spiffe://fuzz/**"];
        let allowed = allowed.map(str::to_owned).into_iter();
        let restricted = Options {
            revocation_lists: vec![pki::scoped_crl()],
            allowed_identities: allowed.chain([format!("!{DENIED}")]).collect(),
            node_identities: vec![("*".into(), "spiffe://fuzz/{node_id}".into())],
            ..open.clone()
        };
        [open, restricted].map(|options| Material::load(&options).unwrap())
    };
    PROFILES.into_iter().flat_map(both).collect()
});

/// Asserts that an admitted peer is neither denied nor revoked.
fn check_restrictions(filter: &Filter) {
    let session = filter.session().unwrap();
    let names = session.identity.unwrap().dns;
    assert!(!names.iter().any(|name| name.eq_ignore_ascii_case(DENIED)));
    let leaf = session.peer_certificates[0].clone().into();
    if let Ok(leaf) = EndEntityCert::try_from(&leaf) {
        assert_ne!(leaf.serial(), [pki::REVOKED as u8]);
    }
}

fuzz_target!(|data: &[u8]| {
    let [choice, bytes @ ..] = data else {
        return;
    };
    let (is_listener, is_genuine) = (choice & 1 != 0, choice & 2 != 0);
    let settings = usize::from(choice >> 2) % MATERIALS.len();
    let signer = match is_genuine {
        true => pki::CA.key(),
        false => &*pki::PEER_KEY,
    };
    let chain = pki::pieces(bytes).into_iter().take(20);
    let chain = chain.map(|content| pki::signed(content, signer)).collect();
    let material = &MATERIALS[settings];
    let (mut filter, mut peer) = peer::pair(material, is_listener, chain, Arc::new(NoKeyLog));
    for _ in 0..2 {
        let flight = peer::flight(&mut filter, &mut peer);
        if let Err(error) = filter.handle_input(&flight, &mut Vec::new()) {
            // The message is logged, and quotes names from the certificates.
            return assert!(!error.to_string().contains(char::is_control));
        }
    }
    if filter.is_handshaking() {
        return;
    }
    assert!(is_genuine, "a chain that the CA has not signed is admitted");
    filter.check_revocation(material).unwrap();
    let _ = filter.check_claim("node", &[]);
    if settings % 2 == 1 {
        check_restrictions(&filter);
    }
});
