//! The two TLS roles, and their extended key usages.

use x509_cert::der::asn1::ObjectIdentifier;

const ID_KP_SERVER_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1");
const ID_KP_CLIENT_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.2");

/// The TLS role for which a certificate is presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Server authentication (`id-kp-serverAuth`).
    Server,
    /// Client authentication (`id-kp-clientAuth`).
    Client,
}

impl Purpose {
    pub(crate) const ALL: [Self; 2] = [Self::Server, Self::Client];

    /// The extended key usage that webpki must require for this role.
    pub(crate) fn key_usage(self) -> webpki::KeyUsage {
        match self {
            Self::Server => webpki::KeyUsage::server_auth(),
            Self::Client => webpki::KeyUsage::client_auth(),
        }
    }

    /// The name of the extended key usage for this role.
    pub(crate) fn usage_name(self) -> &'static str {
        match self {
            Self::Server => "serverAuth",
            Self::Client => "clientAuth",
        }
    }

    pub(crate) fn usage(self) -> ObjectIdentifier {
        match self {
            Self::Server => ID_KP_SERVER_AUTH,
            Self::Client => ID_KP_CLIENT_AUTH,
        }
    }
}
