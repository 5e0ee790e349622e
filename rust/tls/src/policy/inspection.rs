//! Lists all defects of a chain's certificates for `ztransport tls check`. A handshake applies the
//! same rules, but stops at the first defect that its profile refuses.

use std::time::Duration;

use rustls::pki_types::UnixTime;

use crate::config::Profile;
use crate::policy::profile;
use crate::x509::certificate::Certificate;
use crate::x509::defect::Defect;
use crate::x509::purpose::Purpose;
use crate::x509::unreadable;

/// The remedy for a certificate behind the first that is no CA. Most often it is a leaf, which must
/// not be made a CA.
const MISPLACED: &str = "put the leaf first and only its issuers after it, or get a certificate \
     from another CA if this one is an issuer";

/// One defect of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The kind of defect, such as `weak_key`, for matching.
    pub cause: &'static str,
    /// A clause that describes this defect.
    pub detail: String,
    /// What the owner of the chain can do.
    pub remedy: &'static str,
    /// Whether the profile refuses the chain in both TLS roles for this defect.
    pub is_refused: bool,
}

/// Returns the defects of one certificate of a chain at `now`, in seconds since 1970. It verifies
/// no signature, and needs no trust store.
pub fn inspect(der: &[u8], is_leaf: bool, profile: Profile, now: u64) -> Vec<Finding> {
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
    let certificate = Certificate::parse(der);
    let defects = match &certificate {
        None => vec![unreadable::defect(der).unwrap_or(Defect::Malformed)],
        Some(leaf) if is_leaf => of_leaf(leaf, now),
        Some(issuer) => of_issuer(issuer, now),
    };
    let is_root = certificate.is_some_and(|parsed| parsed.is_self_issued());
    // Peers use their own copy of a root, or trust a CA below it. So only verifying the chain
    // against their trust shows whether a root's weakness matters.
    let is_checked = |defect: &Defect| is_leaf || (!is_root && is_weakness(defect));
    let finding = |defect: &Defect| Finding {
        cause: defect.name(),
        detail: defect.to_string(),
        remedy: match defect {
            _ if is_leaf => defect.remedy(),
            Defect::IssuerIsNoCa => MISPLACED,
            _ => defect.remedy_for_ca(),
        },
        is_refused: profile::refuses(profile, defect) && is_checked(defect),
    };
    defects.iter().map(finding).collect()
}

fn of_leaf(leaf: &Certificate, now: UnixTime) -> Vec<Defect> {
    let mut found: Vec<_> = profile::weaknesses(leaf).collect();
    found.extend(leaf.validity_defect(now));
    // An older certificate has no extensions, which its version already explains.
    if leaf.is_version_3() {
        found.extend(profile::usage_defects(leaf));
    }
    found
}

fn of_issuer(issuer: &Certificate, now: UnixTime) -> Vec<Defect> {
    // Nobody verifies the signature of a root.
    let matters = |defect: &Defect| *defect != Defect::WeakSignature || !issuer.is_self_issued();
    let mut found: Vec<_> = profile::weaknesses(issuer).filter(matters).collect();
    found.extend(issuer.validity_defect(now));
    found.extend((issuer.is_version_3() && !issuer.has_ca_flag()).then_some(Defect::IssuerIsNoCa));
    found.extend(
        Purpose::ALL
            .iter()
            .filter_map(|role| profile::role_defect(issuer, *role)),
    );
    found
}

/// An issuer's other defects need not refuse the chain: chain files keep unused issuers for years,
/// and peers may have another path to a trusted CA.
fn is_weakness(defect: &Defect) -> bool {
    matches!(
        defect,
        Defect::OldVersion | Defect::WeakKey(_) | Defect::WeakSignature
    )
}
