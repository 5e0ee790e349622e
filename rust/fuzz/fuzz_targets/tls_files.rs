//! Loads arbitrary bytes as a node's chain, key, trust or revocation lists.
//!
//! The first byte of the input selects the setting. In one mode the rest is the content of the
//! signed parts of CRLs, which the CA signs.
#![no_main]

use std::sync::{Arc, LazyLock};

use libfuzzer_sys::fuzz_target;
use webpki::{BorrowedCertRevocationList, CertRevocationList};
use ztransport_fuzz::pki;
use ztransport_tls::{Material, Options, Source, TrustSource, read_trust};

static PEER: LazyLock<Vec<u8>> = LazyLock::new(|| pki::leaf(&pki::PEER_KEY, pki::REVOKED));
static IN_FORCE: LazyLock<Arc<Material>> = LazyLock::new(|| {
    let options = Options {
        revocation_lists: vec![pki::scoped_crl()],
        ..pki::options()
    };
    Material::load(&options).unwrap()
});

/// Reloads with `options`, and returns whether that succeeds and admits the peer.
fn admits(options: &Options) -> bool {
    Material::load_after(options, Some(&IN_FORCE)).is_ok_and(|material| {
        let _ = (material.crl_periods(), material.expiries());
        material.verify_chain(std::slice::from_ref(&PEER)).is_ok()
    })
}

/// Whether webpki finds the peer's serial number on a CRL.
fn lists_peer(der: &[u8]) -> bool {
    BorrowedCertRevocationList::from_der(der).is_ok_and(|crl| {
        let crl = CertRevocationList::from(crl);
        matches!(crl.find_serial(&[pki::REVOKED as u8]), Ok(Some(_)))
    })
}

fuzz_target!(|data: &[u8]| {
    let [choice, bytes @ ..] = data else {
        return;
    };
    let (file, mut options) = (Source::Bytes(bytes.to_vec()), pki::options());
    match choice % 5 {
        0 => options.certificate_chain = Some(file),
        1 => options.private_key = Some(file),
        2 => {
            let _ = read_trust(&file);
            options.trust = vec![TrustSource::Source(file)];
        }
        3 => options.revocation_lists = vec![file],
        _ => {
            let contents = pki::pieces(bytes).into_iter().take(4);
            let crls = contents.map(|content| pki::signed(content, pki::CA.key()));
            let crls: Vec<_> = crls.collect();
            let is_revoked = crls.iter().all(|crl| lists_peer(crl));
            options.revocation_lists = crls.into_iter().map(Source::Bytes).collect();
            return assert!(!(admits(&options) && is_revoked));
        }
    }
    admits(&options);
});
