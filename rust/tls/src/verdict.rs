//! Carries a precise verification error past rustls.
//!
//! A verifier can return only rustls' few errors, each of which maps to an alert. The precise error
//! is kept here until the call returns. That works because rustls verifies synchronously, on the
//! calling thread.

use std::cell::RefCell;
use std::sync::Arc;

use rustls::CertificateError;

use crate::error::{Error, ErrorKind};
use crate::path::Issuers;

thread_local! {
    static GIVEN: RefCell<Option<Error>> = const { RefCell::new(None) };
    static EXPECTED: RefCell<Option<Arc<str>>> = const { RefCell::new(None) };
    static ACCEPTED: RefCell<Option<Issuers>> = const { RefCell::new(None) };
}

/// Says by which second name the listener may be verified in the next call.
pub(crate) fn expect(name: Option<Arc<str>>) {
    EXPECTED.set(name);
}

/// That name.
pub(crate) fn expected() -> Option<Arc<str>> {
    EXPECTED.with_borrow(Clone::clone)
}

/// Keeps over whom the peer was believed.
pub(crate) fn accept(issuers: Issuers) {
    ACCEPTED.set(Some(issuers));
}

/// Over whom the peer was believed, if the last call led to that.
pub(crate) fn accepted() -> Option<Issuers> {
    ACCEPTED.take()
}

/// Keeps the judgement and returns the error by which rustls chooses the alert.
pub(crate) fn give(error: Error) -> rustls::Error {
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
    GIVEN.set(Some(error));
    alert.into()
}

/// The judgement behind an error of rustls, or what the error says by itself.
pub(crate) fn take(error: rustls::Error) -> Error {
    let given = GIVEN.take();
    match (&error, given) {
        (rustls::Error::InvalidCertificate(_), Some(given)) => given,
        _ => error.into(),
    }
}
