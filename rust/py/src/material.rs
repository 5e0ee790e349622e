//! Loads TLS certificates, keys and trust anchors, and reports the parameters of a TLS session.

use std::path::PathBuf;
use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict};
use ztransport_tls::{
    CertificatePeriod, ClientAuth, Finding, Options, Password, Profile, Session, Source,
    TrustSource,
};

use crate::errors;

type TrustFields = (Vec<Vec<u8>>, bool, Vec<String>, Vec<String>);

/// A node's loaded and validated TLS certificates, keys, trust anchors and options.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Material {
    pub(crate) inner: Arc<ztransport_tls::Material>,
}

#[pymethods]
impl Material {
    /// Loads and validates all TLS settings. Each source is a path, or the content as `bytes`.
    #[new]
    #[pyo3(signature = (*, certificate_chain, private_key, other_certificates, private_key_password, client_certificate_chain, client_private_key, trust, profile, allowed_identities, node_identities, role_identities, revocation_lists, inherited_revocation_lists, client_auth, verify_hostname, require_alpn, accept_absent_alpn, cipher_suites, groups, close_at_expiry, in_force=None, dials=true, checks_public_names=false))]
    #[expect(
        clippy::too_many_arguments,
        reason = "they are keyword arguments in Python"
    )]
    #[expect(clippy::needless_pass_by_value, reason = "extracted from Python")]
    fn new(
        py: Python<'_>,
        certificate_chain: Option<&Bound<'_, PyAny>>,
        private_key: Option<&Bound<'_, PyAny>>,
        other_certificates: Vec<(Vec<u8>, Vec<u8>)>,
        private_key_password: Option<Vec<u8>>,
        client_certificate_chain: Option<&Bound<'_, PyAny>>,
        client_private_key: Option<&Bound<'_, PyAny>>,
        trust: Vec<Bound<'_, PyAny>>,
        profile: &str,
        allowed_identities: Vec<String>,
        node_identities: Vec<(String, String)>,
        role_identities: Vec<(String, String)>,
        revocation_lists: Vec<Bound<'_, PyAny>>,
        inherited_revocation_lists: Vec<PathBuf>,
        client_auth: &str,
        verify_hostname: bool,
        require_alpn: bool,
        accept_absent_alpn: bool,
        cipher_suites: Vec<String>,
        groups: Vec<String>,
        close_at_expiry: bool,
        in_force: Option<&Bound<'_, Material>>,
        dials: bool,
        checks_public_names: bool,
    ) -> PyResult<Material> {
        let options = Options {
            certificate_chain: certificate_chain.map(source).transpose()?,
            private_key: private_key.map(source).transpose()?,
            other_certificates: (other_certificates.into_iter())
                .map(|(chain, key)| (Source::Bytes(chain), Source::Bytes(key)))
                .collect(),
            private_key_password: private_key_password.map(Password::new),
            client_certificate_chain: client_certificate_chain.map(source).transpose()?,
            client_private_key: client_private_key.map(source).transpose()?,
            profile: profile_named(py, profile)?,
            allowed_identities,
            node_identities,
            role_identities,
            revocation_lists: revocation_lists
                .iter()
                .map(source)
                .collect::<PyResult<_>>()?,
            inherited_revocation_lists: (inherited_revocation_lists.into_iter())
                .map(Source::Path)
                .collect(),
            trust: trust.iter().map(trust_source).collect::<PyResult<_>>()?,
            client_auth: client_auth_named(py, client_auth)?,
            verify_hostname,
            require_alpn,
            accept_absent_alpn,
            cipher_suites,
            groups,
            close_at_expiry,
            dials,
            checks_public_names,
            ..Options::default()
        };
        let in_force = in_force.map(|material| &*material.get().inner);
        // Deriving a key from a password may take a second, so the GIL is released.
        let loaded = py.detach(|| ztransport_tls::Material::load_after(&options, in_force));
        loaded
            .map(|inner| Material { inner })
            .map_err(|error| errors::tls(py, &error))
    }

    /// Seed the random generator of handshakes. A process's first call blocks for a while.
    #[staticmethod]
    fn _seed_random(py: Python<'_>) {
        py.detach(ztransport_tls::seed_random);
    }

    /// Return all certificates in a file or in bytes as DER.
    #[staticmethod]
    #[pyo3(signature = (given, password=None))]
    fn read_certificates(
        given: &Bound<'_, PyAny>,
        password: Option<Vec<u8>>,
    ) -> PyResult<Vec<Vec<u8>>> {
        ztransport_tls::read_certificates(&source(given)?, password.map(Password::new).as_ref())
            .map_err(|error| errors::tls(given.py(), &error))
    }

    /// Return the chain that a node presents: of a key store, only that of its first key.
    #[staticmethod]
    fn read_chain(given: &Bound<'_, PyAny>, password: Option<Vec<u8>>) -> PyResult<Vec<Vec<u8>>> {
        ztransport_tls::read_chain(&source(given)?, password.map(Password::new).as_ref())
            .map_err(|error| errors::tls(given.py(), &error))
    }

    /// Return a trust file's certificates, whether any lacks its root, warnings and errors.
    #[staticmethod]
    fn read_trust(given: &Bound<'_, PyAny>) -> PyResult<TrustFields> {
        let file = ztransport_tls::read_trust(&source(given)?);
        let file = file.map_err(|error| errors::tls(given.py(), &error))?;
        Ok((
            file.certificates,
            file.has_partial_chain,
            file.warnings,
            file.errors,
        ))
    }

    /// Return the cause, detail and remedy of each defect of a certificate at ``now``, and whether
    /// the profile refuses it.
    #[staticmethod]
    fn _inspect(
        py: Python<'_>,
        der: &[u8],
        is_leaf: bool,
        profile: &str,
        now: u64,
    ) -> PyResult<Vec<(&'static str, String, &'static str, bool)>> {
        let found = ztransport_tls::inspect(der, is_leaf, profile_named(py, profile)?, now);
        let fields = |found: Finding| (found.cause, found.detail, found.remedy, found.is_refused);
        Ok(found.into_iter().map(fields).collect())
    }

    /// Verify a chain of DER certificates, and raise the error that a handshake would.
    #[expect(clippy::needless_pass_by_value, reason = "extracted from Python")]
    fn verify_chain(&self, py: Python<'_>, chain: Vec<Vec<u8>>) -> PyResult<()> {
        let Err(error) = self.inner.verify_chain(&chain) else {
            return Ok(());
        };
        let raised = errors::tls(py, &error);
        raised.value(py).setattr("cause", error.cause())?;
        raised.value(py).setattr("remedy", error.remedy())?;
        Err(raised)
    }

    /// Read the CRLs again, and return a copy that also has the valid new ones, if there are any.
    ///
    /// ``new_trust`` returns the trust and password of the failed reload. If it raises, the new
    /// CRLs admit no further peer.
    fn _with_new_crls(&self, new_trust: &Bound<'_, PyAny>) -> PyResult<Option<Material>> {
        let (py, new_trust) = (new_trust.py(), new_trust.as_unbound());
        let options = || Python::try_attach(|py| trust_options(new_trust.bind(py)).ok()).flatten();
        let updated = py.detach(|| self.inner.with_new_crls(options));
        let updated = updated.map_err(|error| errors::tls(py, &error))?;
        Ok(updated.map(|inner| Material { inner }))
    }

    /// Return the file, the CA, and the start and end in Unix time of each CRL in use.
    fn _crl_periods(&self) -> Vec<(String, String, u64, u64)> {
        let all = self.inner.crl_periods().into_iter();
        all.map(|crl| (crl.file, crl.issuer, crl.start, crl.end))
            .collect()
    }

    /// Return the subject, start and end of each own certificate, followed by those of its CAs.
    fn _own_paths(&self) -> Vec<Vec<(String, u64, u64)>> {
        let fields =
            |period: &CertificatePeriod| (period.subject.clone(), period.start, period.end);
        let paths = self.inner.own_paths().iter();
        paths
            .map(|path| path.iter().map(fields).collect())
            .collect()
    }

    /// Whether clients are asked for a certificate, and any name from a private CA is enough.
    fn _admits_any_name(&self) -> bool {
        self.inner.admits_any_name()
    }

    /// Whether the handshake fails for each client whose certificate is from a public CA.
    fn _refuses_public_clients(&self) -> bool {
        self.inner.refuses_public_clients()
    }

    /// Return the name of a trusted public CA, if nothing else is trusted.
    fn _sole_public_ca(&self) -> Option<&str> {
        self.inner.sole_public_ca()
    }

    /// Read the system's CAs, and return the name of a trusted CA that is or descends from one, but
    /// is not known to be public.
    fn _system_ca(&self, py: Python<'_>) -> Option<String> {
        py.detach(|| self.inner.system_ca())
    }

    /// When the server certificate and a separate client certificate expire, in Unix time.
    #[getter]
    fn expiries(&self) -> (Option<u64>, Option<u64>) {
        self.inner.expiries().into()
    }

    /// Problems in the settings that do not prevent their use, one sentence each.
    #[getter]
    fn warnings(&self) -> Vec<String> {
        self.inner.warnings().to_vec()
    }

    /// The trust files with bytes that loading has skipped, one sentence each.
    #[getter]
    fn _errors(&self) -> Vec<String> {
        self.inner.errors().to_vec()
    }
}

fn trust_options(fetch: &Bound<'_, PyAny>) -> PyResult<Options> {
    let (trust, password): (Vec<Bound<'_, PyAny>>, Option<Vec<u8>>) = fetch.call0()?.extract()?;
    Ok(Options {
        trust: trust.iter().map(trust_source).collect::<PyResult<_>>()?,
        private_key_password: password.map(Password::new),
        ..Options::default()
    })
}

fn source(given: &Bound<'_, PyAny>) -> PyResult<Source> {
    match given.cast::<PyBytes>() {
        Ok(pem) => Ok(Source::Bytes(pem.as_bytes().to_vec())),
        Err(_) => Ok(Source::Path(given.extract::<PathBuf>()?)),
    }
}

/// Parses one item of `trust`. `"chain"` means the node's own chain and `"system"` the system's
/// CAs; files with these names are written `"./chain"` and `"./system"`. Bytes with the attribute
/// `is_chain` are the chain of another node of the same server.
fn trust_source(given: &Bound<'_, PyAny>) -> PyResult<TrustSource> {
    match given.extract::<String>() {
        Ok(word) if word == "chain" => Ok(TrustSource::Chain),
        Ok(word) if word == "system" => Ok(TrustSource::System),
        _ if given.hasattr("is_chain")? => source(given).map(TrustSource::InheritedChain),
        _ => source(given).map(TrustSource::Source),
    }
}

fn profile_named(py: Python<'_>, name: &str) -> PyResult<Profile> {
    match name {
        "standard" => Ok(Profile::Standard),
        "strict" => Ok(Profile::Strict),
        "zeebe" => Ok(Profile::Zeebe),
        "spiffe" => Ok(Profile::Spiffe),
        "grpcio" => Ok(Profile::Grpcio),
        other => {
            let text =
                format!("profile must be standard, strict, zeebe, spiffe or grpcio, not {other:?}");
            Err(errors::configuration(py, &text))
        }
    }
}

fn client_auth_named(py: Python<'_>, name: &str) -> PyResult<ClientAuth> {
    match name {
        "none" => Ok(ClientAuth::None),
        "optional" => Ok(ClientAuth::Optional),
        "required" => Ok(ClientAuth::Required),
        other => {
            let text = format!("client_auth must be none, optional or required, not {other:?}");
            Err(errors::configuration(py, &text))
        }
    }
}

/// Converts the negotiated parameters and peer certificates of a TLS session to a dictionary.
pub(crate) fn session_dict<'py>(
    py: Python<'py>,
    session: &Session,
) -> PyResult<Bound<'py, PyDict>> {
    let facts = PyDict::new(py);
    facts.set_item("version", session.version)?;
    facts.set_item("cipher_suite", &session.cipher_suite)?;
    facts.set_item("group", &session.group)?;
    facts.set_item("alpn", session.alpn.as_deref().map(String::from_utf8_lossy))?;
    facts.set_item("certificate_not_after", session.certificate_not_after)?;
    let leaf = session.peer_certificates.first();
    facts.set_item("certificate", leaf.map(|der| PyBytes::new(py, der)))?;
    let issuers = session.peer_certificates.get(1..).unwrap_or_default();
    facts.set_item("issuers", issuers)?;
    facts.set_item("server_name", &session.server_name)?;
    facts.set_item("own_subject", &session.own_subject)?;
    for (key, identity) in [
        ("identity", &session.identity),
        ("public_identity", &session.public_identity),
    ] {
        let names = identity.as_ref();
        facts.set_item(key, names.map(|names| (&names.dns, &names.uri, &names.ip)))?;
    }
    Ok(facts)
}
