//! Applies new CRLs after a reload has failed.
//!
//! A CRL does not only refuse peers. A CA's first CRL, or the successor of an expired one, admits
//! peers that were refused for lack of it, and the trust store that has failed to take effect may
//! exclude them. So such a CRL admits only peers that the new trust store accepts too.

use rustls::pki_types::UnixTime;

use crate::anchors::Anchors;
use crate::verify::path::{Transition, Trust};

/// Returns `trust` with the valid CRLs that are new in its sources; `None` if nothing has changed.
pub(crate) fn with_new_crls(
    trust: &Trust,
    now: UnixTime,
    read_anchors: impl FnOnce() -> Option<Anchors>,
) -> Option<Trust> {
    let with = |anchors, crls| Trust {
        anchors,
        crls,
        transition: None,
        ..*trust
    };
    let before = trust.transition.as_deref();
    let updated = trust.crls.updated(&trust.anchors, now);
    let has_new_crls = updated.is_some();
    let crls = updated.unwrap_or_else(|| trust.crls.clone());
    let renewed = before.map_or(trust, |it| &it.old).crls.renewed(&crls, now);
    let mut next = with(trust.anchors.clone(), crls.clone());
    if renewed.succeeds(&crls) {
        return has_new_crls.then_some(next);
    }
    let anchors = read_anchors();
    let known = before.and_then(|it| Some(it.new.as_ref()?.anchors.pins()));
    let has_changed = has_new_crls || anchors.as_ref().map(Anchors::pins) != known;
    next.transition = Some(Box::new(Transition {
        old: with(trust.anchors.clone(), renewed),
        new: anchors.map(|anchors| with(anchors, crls)),
    }));
    has_changed.then_some(next)
}
