//! Loading a `Material`: accepted formats and error messages.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process;

use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_RSA_SHA256, RsaKeySize};
use ztransport_tls::{
    ClientAuth, Error, ErrorKind, Fault, Filter, Material, Options, REKEY_RECORDS_MAX,
    SOURCE_BYTES_MAX, Source, TrustSource,
};

use crate::pair::Pair;
use crate::pki::{Ca, Node, bytes, dialer_options, load};

/// A temporary directory that is removed on drop.
struct TempDir(PathBuf);

impl TempDir {
    fn new(test: &str) -> Self {
        let name = format!("ztransport-tls-{}-{test}", process::id());
        let path = std::env::temp_dir().join(name);
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    fn write(&self, name: &str, text: &[u8]) -> PathBuf {
        let path = self.0.join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn load_error(options: &Options) -> (String, String) {
    let error = Material::load(options).unwrap_err();
    assert_eq!(error.fault(), Fault::Configuration);
    match error.kind().clone() {
        ErrorKind::Configuration { path, reason } => (path, reason),
        other => panic!("{other:?}"),
    }
}

fn with_key(node: &Node, key: &str) -> Options {
    Options {
        private_key: Some(bytes(key)),
        ..node.options()
    }
}

#[test]
fn certificates_key_and_trust_load_from_files() {
    let dir = TempDir::new("paths");
    let ca = Ca::new("ca");
    let node = ca.issue();
    let material = load(&Options {
        certificate_chain: Some(Source::Path(dir.write("chain.pem", node.chain.as_bytes()))),
        private_key: Some(Source::Path(dir.write("node.key", node.key.as_bytes()))),
        trust: vec![TrustSource::Source(Source::Path(
            dir.write("ca.pem", ca.pem().as_bytes()),
        ))],
        ..Options::default()
    });
    assert!(material.can_listen());
    Pair::established(&material, &node.material());
}

#[test]
fn keys_load_from_pkcs8_pkcs1_and_sec1() {
    let p256 = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let rsa = KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048).unwrap();
    for (key, label) in [(p256, "EC PRIVATE KEY"), (rsa, "RSA PRIVATE KEY")] {
        let params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        let leaf = params.self_signed(&key).unwrap().pem();
        let node = Node {
            chain: leaf.clone(),
            leaf,
            key: key.serialize_pem(),
            not_before: None,
        };
        assert!(node.key.contains("BEGIN PRIVATE KEY"));
        Pair::established(&node.material(), &node.material());

        let traditional = pem::encode(&pem::Pem::new(label, inner_key(&key.serialize_der())));
        let material = load(&with_key(&node, &traditional));
        Pair::established(&material, &material);
    }
}

/// Extracts the PKCS#1 or SEC1 key from PKCS#8, where it follows the version and the algorithm.
fn inner_key(pkcs8: &[u8]) -> Vec<u8> {
    let mut rest = value(pkcs8).0;
    for _ in 0..2 {
        rest = value(rest).1;
    }
    value(rest).0.to_vec()
}

/// Splits `der` into the content of its first element and the remaining bytes.
fn value(der: &[u8]) -> (&[u8], &[u8]) {
    let (start, length) = match der[1] {
        short @ 0..0x80 => (2, usize::from(short)),
        long => {
            let count = usize::from(long & 0x7f);
            let bytes = der[2..2 + count].iter();
            (
                2 + count,
                bytes.fold(0, |sum, byte| sum << 8 | usize::from(*byte)),
            )
        }
    };
    der[start..].split_at(length)
}

#[test]
fn unreadable_file_error_gives_path_and_reason() {
    let dir = TempDir::new("unreadable");
    let node = Ca::new("ca").issue();
    let absent = dir.0.join("absent.pem");
    for (path, words) in [
        (absent, "No such file"),
        (dir.0.clone(), "directory"),
        ("/dev/zero".into(), "regular file"),
        (dir.write("empty.pem", b""), "empty"),
    ] {
        let options = Options {
            certificate_chain: Some(Source::Path(path.clone())),
            ..node.options()
        };
        let (named, reason) = load_error(&options);
        assert_eq!(named, path.display().to_string());
        assert!(reason.contains(words), "{reason}");
    }
}

#[test]
fn trust_files_and_bytes_over_the_size_limit_are_refused() {
    let dir = TempDir::new("bounded");
    let ca = Ca::new("ca");
    let mut most = ca.pem().into_bytes();
    most.resize(SOURCE_BYTES_MAX, b'\n');
    let trust = |source| dialer_options(TrustSource::Source(source));
    load(&trust(Source::Bytes(most.clone())));
    load(&trust(Source::Path(dir.write("most.pem", &most))));
    most.push(b'\n');
    let path = dir.write("over.pem", &most);
    for (source, name) in [
        (Source::Path(path.clone()), path.display().to_string()),
        (Source::Bytes(most), "trust".to_owned()),
    ] {
        let (named, reason) = load_error(&trust(source));
        assert_eq!(named, name);
        assert!(reason.contains("larger"), "{reason}");
    }
}

#[test]
fn unusable_pem_content_fails_with_the_reason() {
    let node = Ca::new("ca").issue();
    let encrypted =
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
    let odd_key = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n";
    let odd_certificate = "-----BEGIN CERTIFICATE-----\nMAAA\n-----END CERTIFICATE-----\n";
    let chain = |pem: &str| {
        changed(&node, |options| {
            options.certificate_chain = Some(bytes(pem));
        })
    };
    check_reasons([
        (chain(&node.key), "no PEM section CERTIFICATE"),
        (chain(odd_certificate), "malformed"),
        (
            with_key(&node, &node.chain),
            "no PEM section of a private key",
        ),
        (with_key(&node, encrypted), "not well-formed"),
        (with_key(&node, odd_key), "not well-formed"),
        (
            dialer_options(TrustSource::Source(bytes(odd_certificate))),
            "malformed",
        ),
    ]);
}

#[test]
fn invalid_options_fail_with_the_reason() {
    let node = Ca::new("ca").issue();
    let suite = "TLS_RSA_WITH_NULL_MD5";
    let group = "SECT163K1";
    check_reasons([
        (
            changed(&node, |options| options.private_key = None),
            "missing",
        ),
        (
            changed(&node, |options| options.certificate_chain = None),
            "missing",
        ),
        (changed(&node, |options| options.trust.clear()), "empty"),
        (Options::default(), "empty"),
        (
            changed(&node, |options| options.rekey_records = 0),
            "from 1 to",
        ),
        (
            changed(&node, |options| {
                options.rekey_records = REKEY_RECORDS_MAX + 1;
            }),
            "from 1 to",
        ),
        (
            changed(&node, |options| {
                options.cipher_suites = vec![suite.to_owned()];
            }),
            suite,
        ),
        (
            changed(&node, |options| options.groups = vec![group.to_owned()]),
            group,
        ),
    ]);
}

fn changed(node: &Node, change: impl FnOnce(&mut Options)) -> Options {
    let mut options = node.options();
    change(&mut options);
    options
}

fn check_reasons<const N: usize>(cases: [(Options, &str); N]) {
    for (options, words) in cases {
        let (_, reason) = load_error(&options);
        assert!(reason.contains(words), "{reason:?} lacks {words:?}");
    }
}

#[test]
fn key_that_does_not_match_the_certificate_fails_to_load() {
    let ca = Ca::new("ca");
    let (node, other) = (ca.issue(), ca.issue());
    let (path, reason) = load_error(&with_key(&node, &other.key));
    assert_eq!(path, "private_key");
    assert!(
        reason.contains("not the key of the first certificate"),
        "{reason}"
    );
}

/// An error about a corrupt key file must not quote the file.
#[test]
fn errors_and_debug_never_hold_key_bytes() {
    let node = Ca::new("ca").issue();
    let secret = node.key.lines().nth(1).unwrap().to_owned();
    let broken = [
        node.key.replace("-----END", "-----ENT"),
        node.key.replacen('\n', "\n-----BEGIN ", 1),
        node.key.replace(&secret, &format!("{secret}!")),
        node.key.replace(&secret, &secret[4..]),
        format!("-----BEGIN {secret}\n"),
    ];
    for key in broken {
        let error = Material::load(&with_key(&node, &key)).unwrap_err();
        assert_no_secret(&error, &secret);
    }
    let options = node.options();
    let material = load(&options);
    let filter = Filter::dial(&material, "localhost").unwrap();
    for text in [
        format!("{options:?}"),
        format!("{material:?}"),
        format!("{filter:?}"),
    ] {
        assert!(!text.contains(&secret[..8]));
    }
    let printed_as_numbers = format!("{:?}", secret.as_bytes()).replace(['[', ']'], "");
    assert!(!format!("{options:?}").contains(&printed_as_numbers));
}

fn assert_no_secret(error: &Error, secret: &str) {
    for text in [error.to_string(), format!("{error:?}")] {
        assert!(!text.contains(&secret[4..12]), "{text}");
    }
}

#[test]
fn unrelated_pem_sections_are_ignored() {
    let ca = Ca::new("ca");
    let other = "-----BEGIN DH PARAMETERS-----\nAAAA\n-----END DH PARAMETERS-----\n";
    let trust = format!("a comment\n{other}{}", ca.pem());
    let dialer = load(&dialer_options(TrustSource::Source(bytes(&trust))));
    Pair::established(&dialer, &ca.issue().material());
}

/// In a PEM section TRUSTED CERTIFICATE, OpenSSL appends trust settings to the certificate, and the
/// loader must skip them.
#[test]
fn openssl_trusted_certificate_section_loads() {
    let ca = Ca::new("ca");
    let mut der = pem::parse(ca.pem()).unwrap().into_contents();
    der.extend([0x30, 0x03, 0x0c, 0x01, b'x']);
    let trusted = pem::encode(&pem::Pem::new("TRUSTED CERTIFICATE", der));
    let dialer = load(&dialer_options(TrustSource::Source(bytes(&trusted))));
    Pair::established(&dialer, &ca.issue().material());
}

#[test]
fn certificates_and_keys_load_as_der_too() {
    let node = Ca::new("ca").issue();
    let der = |pem: &str| Some(Source::Bytes(pem::parse(pem).unwrap().into_contents()));
    let material = load(&Options {
        certificate_chain: der(&node.leaf),
        private_key: der(&node.key),
        ..Options::default()
    });
    Pair::established(&material, &material);
}

#[test]
fn node_without_a_certificate_cannot_accept_tls_connections() {
    let material = load(&dialer_options(Ca::new("ca").trust()));
    assert!(!material.can_listen());
    let mut pair = Pair::new(&material, &material);
    pair.exchange();
    let error = pair.listener.error.unwrap();
    assert_eq!(error.fault(), Fault::Configuration);
    assert_eq!(pair.dialer.kind(), Some(&ErrorKind::PeerAlert(80)));
}

/// Public CAs issue only server certificates, so a node may need a second one as a client.
#[test]
fn node_can_use_different_certificates_as_client_and_as_server() {
    let (public, private) = (Ca::new("public"), Ca::new("private"));
    let only =
        |usage| move |params: &mut CertificateParams| params.extended_key_usages = vec![usage];
    let server = public.issue_with(only(rcgen::ExtendedKeyUsagePurpose::ServerAuth));
    let client = private.issue_with(|params| {
        only(rcgen::ExtendedKeyUsagePurpose::ClientAuth)(params);
        params.subject_alt_names = vec![crate::pki::dns("client.example")];
    });
    let options = Options {
        client_certificate_chain: Some(bytes(&client.chain)),
        client_private_key: Some(bytes(&client.key)),
        client_auth: ClientAuth::Required,
        ..server.options()
    };
    let node = load(&options);
    assert_eq!(node.warnings(), [""; 0]);
    let pair = Pair::established(&node, &node);
    let names = |end: &crate::pair::End| end.filter.session().unwrap().identity.unwrap().dns;
    assert_eq!(names(&pair.listener), ["client.example"]);
    assert_eq!(names(&pair.dialer), ["localhost"]);
    check_reasons([
        (
            changed(&server, |options| {
                options.client_certificate_chain = Some(bytes(&client.chain));
            }),
            "client_certificate_chain",
        ),
        (
            Options {
                client_certificate_chain: Some(bytes(&server.chain)),
                client_private_key: Some(bytes(&server.key)),
                ..options
            },
            "clientAuth",
        ),
    ]);
}
