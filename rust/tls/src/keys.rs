//! Loads and validates the node's own certificate chain and private key.

use std::sync::Arc;

use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::sign::{CertifiedKey, SigningKey};

use crate::config::{CHAIN_CERTIFICATES_MAX, Options, Profile, Source};
use crate::error::{Error, ErrorKind};
use crate::files::certificates;
use crate::files::private_key::PrivateKey;
use crate::files::source::Content;
use crate::files::store_entries;
use crate::policy::profile;
use crate::x509::certificate::Certificate;
use crate::x509::purpose::Purpose;
use crate::x509::unreadable;
use crate::x509::unsupported;
use crate::x509::weakness;

const CHAIN_OPTION: &str = "certificate_chain";
const KEY_OPTION: &str = "private_key";
const WORLD_READABLE: &str = "can be read by everybody on this machine; restrict it with chmod \
     600, or give the mounted secret the mode 0440";
const WORLD_WRITABLE: &str = "can be changed by everybody on this machine; chmod 600 it";
const GROUP_ACCESSIBLE: &str = "can be read or changed by its group; chmod 600 it";

const EXPLICIT_CURVE: &str = "its key has explicit curve parameters, which are not supported; \
     convert the key with openssl ec -param_enc named_curve, or make one with -pkeyopt \
     ec_param_enc:named_curve, and issue the certificate again";
const COMPRESSED_POINT: &str = "its key is a compressed or hybrid point, which is not supported; \
     convert the key with openssl ec -conv_form uncompressed, and issue the certificate again";
const OLD_VERSION: &str = "issue it with a subjectAltName extension (openssl x509 -req -extfile), \
     which makes it version 3";

const TOO_MANY: &str = "has more than 16 certificates, which peers refuse; keep only the leaf and \
     its issuers, and put other CAs into trust";
const TOO_LONG: &str =
    "has more than 64 KiB of certificates, which peers refuse; keep only the leaf and its issuers";
const TOO_DEEP: &str = "has more than 6 intermediate CAs, which peers refuse; let a higher one \
     issue the leaf, or omit those that every peer trusts";
/// Maximum number of intermediate CAs on a path that webpki builds.
const INTERMEDIATES_MAX: usize = 6;
/// Maximum encoded size of a chain: rustls' limit on a handshake message, less the fields before
/// the certificate list.
const CHAIN_BYTES_MAX: usize = 0xffff - 4;
/// Bytes of length fields around each certificate in TLS's Certificate message (RFC 8446 section
/// 4.4.2).
const ENTRY_BYTES: usize = 5;

/// One certificate chain of this node, with its private key.
#[derive(Debug)]
pub(crate) struct Credentials {
    pub(crate) certified: Arc<CertifiedKey>,
    pub(crate) leaf: Certificate,
    /// The file or option that has the chain, for messages.
    pub(crate) name: String,
    /// The TLS roles, server or client, in which this node presents the chain.
    pub(crate) purposes: &'static [Purpose],
    /// The error that ztransport peers will raise for this chain, if it uses an extension that
    /// webpki does not support.
    pub(crate) unsupported: Option<Error>,
    /// Defects that do not prevent loading but should be fixed.
    pub(crate) warnings: Vec<String>,
}

impl Credentials {
    /// The chain, leaf first.
    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.certified.cert
    }
}

/// The sources of one chain and its key, with their option names for error messages.
struct ChainSources<'a> {
    chain: Option<&'a Source>,
    key: Option<&'a Source>,
    names: [&'static str; 2],
    purposes: &'static [Purpose],
}

/// Loads every configured chain with its key, and checks that they match. The main chain serves
/// both TLS roles unless a client chain is configured.
pub(crate) fn load(options: &Options) -> Result<Vec<Credentials>, Error> {
    let dialling = ChainSources {
        chain: options.client_certificate_chain.as_ref(),
        key: options.client_private_key.as_ref(),
        names: ["client_certificate_chain", "client_private_key"],
        purposes: &[Purpose::Client],
    };
    let listening = ChainSources {
        chain: options.certificate_chain.as_ref(),
        key: options.private_key.as_ref(),
        names: [CHAIN_OPTION, KEY_OPTION],
        purposes: match dialling.key.or(dialling.chain) {
            None => &[Purpose::Server, Purpose::Client],
            Some(_) => &[Purpose::Server],
        },
    };
    let others = options
        .other_certificates
        .iter()
        .map(|(chain, key)| ChainSources {
            chain: Some(chain),
            key: Some(key),
            names: ["a further certificate_chain", "a further private_key"],
            purposes: &[Purpose::Server],
        });
    let all = [listening, dialling].into_iter().chain(others);
    all.map(|sources| load_one(&sources, options))
        .filter_map(Result::transpose)
        .collect()
}

fn load_one(sources: &ChainSources<'_>, options: &Options) -> Result<Option<Credentials>, Error> {
    let [chain_option, key_option] = sources.names;
    let Some(source) = sources.key else {
        return match sources.chain {
            Some(_) => Err(missing(key_option, chain_option)),
            None => Ok(None),
        };
    };
    let mut warnings = Vec::new();
    let content = Content::read(source, key_option)?;
    check_permissions(&content, options.profile, &mut warnings)?;
    let mut key = PrivateKey::open(&content, options.private_key_password.as_ref())?;
    let in_store = std::mem::take(&mut key.chain);
    warnings.extend(in_store.warning_for(&content));
    let (chain, name) = chain(
        sources,
        options,
        in_store.certificates,
        &content,
        &mut warnings,
    )?;
    let leaf = parsed(&chain[0], &name)?;
    let signing = signing_key(&key, &content, &leaf, &chain, &name)?;
    check_chain(&chain, &name, options, &mut warnings)?;
    if options.profile == Profile::Grpcio {
        let fault = profile::check_own(options.profile, &leaf, &sources.purposes[..1]).err();
        warnings.extend(fault.map(|error| format!("{name}: {error}")));
    } else {
        check_leaf(&leaf, &name, options, sources.purposes, &mut warnings)?;
    }
    let unsupported = find_unsupported(&leaf, &chain);
    warnings.extend(unsupported.iter().map(|error| format!("{name}: {error}")));
    Ok(Some(Credentials {
        purposes: sources.purposes,
        certified: Arc::new(CertifiedKey::new(chain, signing)),
        leaf,
        name,
        unsupported,
        warnings,
    }))
}

fn find_unsupported(leaf: &Certificate, chain: &[CertificateDer<'_>]) -> Option<Error> {
    let issuers = chain[1..].iter().filter_map(|der| Certificate::parse(der));
    let issuers: Vec<_> = issuers.collect();
    let path: Vec<_> = [leaf].into_iter().chain(&issuers).collect();
    unsupported::of_chain(&path)
}

fn missing(absent: &str, present: &str) -> Error {
    Error::configuration(absent, format!("is missing although {present} is given"))
}

/// Checks the key file's permissions. Kubernetes and Docker mount secrets world-readable on
/// read-only volumes, so that is only a warning, except under the strict profile.
fn check_permissions(
    key: &Content,
    profile: Profile,
    warnings: &mut Vec<String>,
) -> Result<(), Error> {
    let (reason, is_allowed) = match profile {
        _ if key.is_world_writable() => (WORLD_WRITABLE, profile == Profile::Zeebe),
        _ if key.is_world_accessible() => (WORLD_READABLE, profile != Profile::Strict),
        Profile::Strict if key.is_group_accessible() => (GROUP_ACCESSIBLE, false),
        _ => return Ok(()),
    };
    if !is_allowed {
        return Err(key.error(reason));
    }
    warnings.push(format!("{}: {reason}", key.name));
    Ok(())
}

type Chain = (Vec<CertificateDer<'static>>, String);

fn chain(
    sources: &ChainSources<'_>,
    options: &Options,
    in_store: Vec<CertificateDer<'static>>,
    key: &Content,
    warnings: &mut Vec<String>,
) -> Result<Chain, Error> {
    let [chain_option, key_option] = sources.names;
    match sources.chain {
        Some(source) => {
            let password = options.private_key_password.as_ref();
            let content = Content::read(source, chain_option)?;
            let chain = certificates::read(&content, password, store_entries::chain)?;
            warnings.extend(chain.warning_for(&content));
            warnings.extend(certificates::stray_line(&content));
            warnings.dedup(); // one store may be named for both the key and the chain
            Ok((chain.certificates, content.name))
        }
        None if in_store.is_empty() => Err(missing(chain_option, key_option)),
        None => Ok((in_store, key.name.clone())),
    }
}

/// Makes the signing key, which must be that of `leaf`.
fn signing_key(
    key: &PrivateKey,
    content: &Content,
    leaf: &Certificate,
    chain: &[CertificateDer<'_>],
    chain_name: &str,
) -> Result<Arc<dyn SigningKey>, Error> {
    let reason = match any_supported_type(&key.der()) {
        Ok(signing) if signing.public_key() == Some(leaf.key_der()) => return Ok(signing),
        Ok(signing) => mismatch(&*signing, chain, chain_name),
        Err(_) => key.refusal().to_owned(),
    };
    // Keys are compared by their encoding, so one in another form differs even from itself.
    Err(match unsupported_form(leaf) {
        Some(form) => Error::configuration(chain_name, form),
        None => content.error(reason),
    })
}

/// The cause and the remedy for a key that is not that of the chain's first certificate.
fn mismatch(key: &dyn SigningKey, chain: &[CertificateDer<'_>], chain_name: &str) -> String {
    let has_key = |der: &CertificateDer<'_>| {
        Certificate::parse(der).is_some_and(|parsed| key.public_key() == Some(parsed.key_der()))
    };
    let cause = format!("is not the key of the first certificate in {chain_name}");
    match chain.iter().position(has_key) {
        Some(index) => format!(
            "{cause}, but of certificate {}; put the leaf first and its issuers after it, and \
             use the leaf's key",
            index + 1
        ),
        None => format!("{cause}; use the key and the chain that belong together"),
    }
}

fn unsupported_form(leaf: &Certificate) -> Option<&'static str> {
    let explicit = weakness::has_explicit_curve(leaf.key()).then_some(EXPLICIT_CURVE);
    explicit.or(weakness::has_compressed_point(leaf.key()).then_some(COMPRESSED_POINT))
}

fn parsed(der: &[u8], name: &str) -> Result<Certificate, Error> {
    Certificate::parse(der).ok_or_else(|| match unreadable::defect(der) {
        Some(defect) => {
            Error::configuration(name, format!("certificate 1: {}", defect.explained()))
        }
        None => Error::configuration(name, "holds a malformed certificate"),
    })
}

/// Checks that this node's leaf is valid now, and that its chain is within the size and depth that
/// peers accept. An expired issuer is only a warning: chain files keep unused issuers for years,
/// and peers may not need it.
fn check_chain(
    chain: &[CertificateDer<'static>],
    name: &str,
    options: &Options,
    warnings: &mut Vec<String>,
) -> Result<(), Error> {
    let refused = |reason: &str| Err(Error::configuration(name, reason));
    if chain.len() > CHAIN_CERTIFICATES_MAX {
        return refused(TOO_MANY);
    }
    if chain
        .iter()
        .map(|der| der.len() + ENTRY_BYTES)
        .sum::<usize>()
        > CHAIN_BYTES_MAX
    {
        return refused(TOO_LONG);
    }
    let now = now(options)?;
    let leaf = parsed(&chain[0], name)?;
    match leaf.check_validity(now) {
        Err(error) if options.profile != Profile::Grpcio => {
            return Err(own_certificate_error(name, &error));
        }
        checked => warnings.extend(checked.err().map(|error| format!("{name}: {error}"))),
    }
    let mut issuers = Vec::new();
    for (index, der) in chain.iter().enumerate().skip(1) {
        let found = Certificate::read(der);
        let checked = found.and_then(|ca| ca.check_validity(now).map(|()| issuers.push(ca)));
        warnings.extend(checked.err().map(|error| {
            let needed = "peers that need it refuse this node";
            format!("{name}: certificate {}: {error}; {needed}", index + 1)
        }));
    }
    match depth(&leaf, issuers) > INTERMEDIATES_MAX {
        true => refused(TOO_DEEP),
        false => Ok(()),
    }
}

/// Counts the intermediate CAs between `leaf` and its root, by following issuer names.
fn depth(leaf: &Certificate, mut issuers: Vec<Certificate>) -> usize {
    issuers.retain(|ca| !ca.is_self_issued());
    let (all, mut last) = (issuers.len(), None);
    while let Some(index) = issuers
        .iter()
        .position(|ca| last.as_ref().unwrap_or(leaf).names_issuer(ca))
    {
        last = Some(issuers.swap_remove(index));
    }
    all - issuers.len()
}

/// The current time on the configured clock.
pub(crate) fn now(options: &Options) -> Result<UnixTime, Error> {
    let unknown = || Error::configuration("clock", "cannot be read");
    options.clock.current_time().ok_or_else(unknown)
}

fn check_leaf(
    leaf: &Certificate,
    name: &str,
    options: &Options,
    purposes: &[Purpose],
    warnings: &mut Vec<String>,
) -> Result<(), Error> {
    profile::check_own(options.profile, leaf, purposes)
        .map_err(|error| own_certificate_error(name, &error))?;
    if !leaf.is_version_3() {
        let old = Error::from(ErrorKind::CertificateVersion).with_remedy(OLD_VERSION);
        warnings.push(format!("{name}: {old}"));
    }
    for purpose in purposes {
        let is_used = options.dials || *purpose == Purpose::Server;
        if is_used && leaf.allows(*purpose) == Some(false) {
            warnings.push(format!("{name}: {}", usage_warning(*purpose)));
        }
    }
    Ok(())
}

fn usage_warning(purpose: Purpose) -> &'static str {
    match purpose {
        Purpose::Server => {
            "by its extended key usage the certificate is not fit to listen; issue it with serverAuth"
        }
        Purpose::Client => {
            "by its extended key usage the certificate is not fit to dial where peers ask for one; \
             give one that is as client_certificate_chain"
        }
    }
}

/// Turns a verification error about this node's own certificate into a configuration error.
fn own_certificate_error(name: &str, error: &Error) -> Error {
    Error::configuration(name, error.to_string())
}
