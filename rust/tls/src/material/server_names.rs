//! Selects the server certificate by the client's Server Name Indication (RFC 6066 section 3).

use std::sync::Arc;

use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::keys::Credentials;
use crate::verify::is_valid_for_host;
use crate::x509::purpose::Purpose;

/// The server's certificates. The first is the default, used when none matches the client's SNI.
#[derive(Debug)]
pub(crate) struct ByServerName(Vec<Choice>);

#[derive(Debug)]
struct Choice {
    certified: Arc<CertifiedKey>,
    subject: String,
    /// The certificate's common name, which is compared with the client's SNI. `None` if the
    /// certificate has subject alternative names, which are compared instead.
    common_name: Option<String>,
}

impl ByServerName {
    pub(crate) fn new(own: &[Credentials]) -> Self {
        let choice = |own: &Credentials| {
            let subject = own.leaf.subject();
            let name = subject.split(',').find_map(|part| part.strip_prefix("CN="));
            Choice {
                certified: own.certified.clone(),
                common_name: name.filter(|_| !own.leaf.has_names()).map(str::to_owned),
                subject,
            }
        };
        let listens = |own: &&Credentials| own.purposes.contains(&Purpose::Server);
        Self(own.iter().filter(listens).map(choice).collect())
    }

    fn choose(&self, name: Option<&str>) -> Option<&Choice> {
        let name = name.filter(|_| self.0.len() > 1);
        let named = name.and_then(|name| self.0.iter().find(|choice| choice.has_name(name)));
        named.or(self.0.first())
    }

    /// The subject of the certificate that is presented for the SNI `name`.
    pub(crate) fn subject_for(&self, name: Option<&str>) -> Option<&str> {
        Some(&self.choose(name)?.subject)
    }
}

impl Choice {
    fn has_name(&self, name: &str) -> bool {
        match &self.common_name {
            Some(own) => own.eq_ignore_ascii_case(name),
            None => is_valid_for_host(&self.certified.cert[0], name),
        }
    }
}

impl ResolvesServerCert for ByServerName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.choose(hello.server_name())?.certified.clone())
    }
}
