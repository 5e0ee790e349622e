//! Passes values between a filter and the certificate verifier, across rustls.
//!
//! All connections share one verifier, and rustls gives it no per-connection argument and accepts
//! only its own few errors from it. So the host alias, the verified issuers and the precise error
//! travel in thread-locals. That works because rustls verifies synchronously, on the calling
//! thread.

use std::cell::RefCell;
use std::sync::Arc;

use rustls::CertificateError;

use crate::error::{Error, ErrorKind};
use crate::verify::path::VerifiedIssuers;

thread_local! {
    static ERROR: RefCell<Option<Error>> = const { RefCell::new(None) };
    static ALIAS: RefCell<Option<Arc<str>>> = const { RefCell::new(None) };
    static ISSUERS: RefCell<Option<VerifiedIssuers>> = const { RefCell::new(None) };
}

/// Sets the alias for the next verification: a second name that the server's certificate may match
/// instead of the dialled host.
pub(crate) fn set_alias(name: Option<Arc<str>>) {
    ALIAS.set(name);
}

/// The host alias for the current verification.
pub(crate) fn alias() -> Option<Arc<str>> {
    ALIAS.with_borrow(Clone::clone)
}

/// Records the issuers on the path that was just verified.
pub(crate) fn set_issuers(issuers: VerifiedIssuers) {
    ISSUERS.set(Some(issuers));
}

/// Takes the verified issuers, if the last call into rustls verified a peer.
pub(crate) fn take_issuers() -> Option<VerifiedIssuers> {
    ISSUERS.take()
}

/// Stores `error` for [`recover_error`], and returns the rustls error that selects the matching
/// alert.
pub(crate) fn stash_error(error: Error) -> rustls::Error {
    let alert = match error.kind() {
        ErrorKind::UntrustedIssuer => CertificateError::UnknownIssuer,
        ErrorKind::CertificateExpired => CertificateError::Expired,
        ErrorKind::CertificateNotYetValid => CertificateError::NotValidYet,
        ErrorKind::NameMismatch => CertificateError::NotValidForName,
        ErrorKind::CertificateRevoked => CertificateError::Revoked,
        ErrorKind::WrongKeyUsage => CertificateError::InvalidPurpose,
        ErrorKind::IdentityNotAllowed => CertificateError::ApplicationVerificationFailure,
        _ => CertificateError::BadEncoding,
    };
    ERROR.set(Some(error));
    alert.into()
}

/// Returns the stored verification error that caused `error`, or else converts `error` itself.
pub fn recover_error(error: rustls::Error) -> Error {
    let stashed = ERROR.take();
    match (&error, stashed) {
        (rustls::Error::InvalidCertificate(_), Some(stashed)) => stashed,
        _ => error.into(),
    }
}
