//! Differential test against `openssl verify`, on random chains with up to two defects. Every
//! disagreement must be listed in `KNOWN_DIFFERENCES` with its reason.
//!
//! `CHAINS_SEED` and `CHAINS_COUNT` select other chains. `--nocapture` prints the table of
//! differences.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::{env, fs, process};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CustomExtension, DnType,
    ExtendedKeyUsagePurpose as Usage, GeneralSubtree, IsCa, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose, NameConstraints, RevokedCertParams, SerialNumber, date_time_ymd,
};
use ztransport_tls::{ClientAuth, Filter, Options, TrustSource};

use crate::peer;
use crate::pki::{Ca, Node, bytes, dns, expired, load, not_yet_valid};
use crate::random::Random;

const SEED: u64 = 1;
const COUNT: u64 = 300;
const HOST: &str = "a.good.example";

/// Which verifier, ours or OpenSSL's, accepts a chain that the other one rejects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Accepts {
    Node,
    OpenSsl,
}

const OWN_ANCHOR: &str =
    "the CA below is trusted and has no valid trusted issuer, so it is an anchor";

/// Intended differences from `openssl verify`. Each entry has a suffix of the name of a chain's
/// defect, the verifier that accepts such a chain, and why that is correct or harmless.
const KNOWN_DIFFERENCES: [(&str, Accepts, &str); 18] = [
    (
        "key identifier of another issuer",
        Accepts::Node,
        "only a hint for finding issuers (RFC 5280 4.2.1.1); the signature decides",
    ),
    (
        "leaf: no digitalSignature",
        Accepts::Node,
        "only the strict profile requires it",
    ),
    (
        "root: unknown critical extension",
        Accepts::Node,
        "an anchor is a name and a key that the operator chose (RFC 5280 6.1.1 (d))",
    ),
    (
        "root: critical policyConstraints",
        Accepts::Node,
        "as above",
    ),
    ("trusted middle: CA:FALSE", Accepts::Node, OWN_ANCHOR),
    (
        "trusted middle: no basicConstraints",
        Accepts::Node,
        OWN_ANCHOR,
    ),
    (
        "trusted middle: signed by another key",
        Accepts::Node,
        OWN_ANCHOR,
    ),
    ("root: CA:FALSE", Accepts::Node, OWN_ANCHOR),
    ("root: expired", Accepts::Node, OWN_ANCHOR),
    ("trusted middle: expired", Accepts::Node, OWN_ANCHOR),
    ("root: no basicConstraints", Accepts::Node, OWN_ANCHOR),
    (
        "leaf: a common name alone",
        Accepts::Node,
        "a common name is no host name, so DNS name constraints do not apply",
    ),
    (
        "critical policyConstraints",
        Accepts::OpenSsl,
        "webpki does not follow policies; the error names the extension",
    ),
    (
        "permits all subjects",
        Accepts::OpenSsl,
        "webpki does not compare subjects; the error names the extension",
    ),
    (
        "root: no basicConstraints",
        Accepts::OpenSsl,
        "only CA:TRUE distinguishes a CA from a node's own certificate in a trust file",
    ),
    (
        "leaf: CA:TRUE",
        Accepts::OpenSsl,
        "a node must not hold a CA's key",
    ),
    (
        "leaf: half a wildcard",
        Accepts::OpenSsl,
        "a wildcard is a whole label (RFC 9525 6.3)",
    ),
    (
        "leaf: a common name alone",
        Accepts::OpenSsl,
        "a common name names no host (RFC 9525 2)",
    ),
];

/// An unsigned chain: the leaf, the intermediates and the root, in that order.
struct ChainSpec {
    members: Vec<CertificateParams>,
    /// The index of a certificate to sign with the wrong key.
    forged: Option<usize>,
    /// The index of a certificate to omit from the presented chain.
    missing: Option<usize>,
    /// The index of a certificate that its issuer revokes.
    revoked: Option<usize>,
    /// Whether the verifiers are given CRLs.
    has_crls: bool,
    /// Whether the trust store contains the chain's intermediates as well as its root.
    trusts_all: bool,
    as_server: bool,
}

type Change = fn(&mut CertificateParams);

const COMMON_DEFECTS: [(&str, Change); 6] = [
    ("expired", expired),
    ("not yet valid", not_yet_valid),
    ("unknown critical extension", |params| {
        params.custom_extensions.push(critical(&[1, 2, 3, 4]));
    }),
    ("critical policyConstraints", |params| {
        params.custom_extensions.push(critical(&[2, 5, 29, 36]));
    }),
    ("usage for mail alone", |params| {
        params.extended_key_usages = vec![Usage::EmailProtection];
    }),
    ("no usages", |params| {
        params.extended_key_usages = Vec::new();
        params.key_usages = Vec::new();
    }),
];

const ISSUER_DEFECTS: [(&str, Change); 8] = [
    ("no basicConstraints", |params| params.is_ca = IsCa::NoCa),
    ("CA:FALSE", |params| params.is_ca = IsCa::ExplicitNoCa),
    ("no keyCertSign", |params| {
        params.key_usages = vec![KeyUsagePurpose::CrlSign];
    }),
    ("path length 0", |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    }),
    ("excludes the host", |params| {
        constrain_names(params, &[], &["good.example"]);
    }),
    ("permits other hosts", |params| {
        constrain_names(params, &["other.example"], &[]);
    }),
    ("permits the host", |params| {
        constrain_names(params, &["good.example"], &[]);
    }),
    ("permits all subjects", |params| {
        let all = GeneralSubtree::DirectoryName(rcgen::DistinguishedName::new());
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![all],
            excluded_subtrees: Vec::new(),
        });
    }),
];

const LEAF_DEFECTS: [(&str, Change); 6] = [
    ("CA:TRUE", |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }),
    ("no digitalSignature", |params| {
        params.key_usages = vec![KeyUsagePurpose::KeyEncipherment];
    }),
    ("another name", |params| {
        params.subject_alt_names = vec![dns("b.good.example")];
    }),
    ("a wildcard", |params| {
        params.subject_alt_names = vec![dns("*.good.example")];
    }),
    ("half a wildcard", |params| {
        params.subject_alt_names = vec![dns("a*.good.example")];
    }),
    ("a common name alone", |params| {
        params.subject_alt_names = Vec::new();
        params.distinguished_name.push(DnType::CommonName, HOST);
    }),
];

fn critical(oid: &[u64]) -> CustomExtension {
    let mut extension = CustomExtension::from_oid_content(oid, vec![0x30, 3, 0x80, 1, 0]);
    extension.set_criticality(true);
    extension
}

fn constrain_names(params: &mut CertificateParams, permitted: &[&str], excluded: &[&str]) {
    let hosts = |names: &[&str]| {
        let names = names.iter().map(|name| (*name).to_owned());
        names.map(GeneralSubtree::DnsName).collect()
    };
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: hosts(permitted),
        excluded_subtrees: hosts(excluded),
    });
}

fn member(index: usize, last: usize) -> CertificateParams {
    let mut params = CertificateParams::default();
    let name = match index {
        0 => "leaf".to_owned(),
        _ if index == last => "root".to_owned(),
        _ => format!("middle {index}"),
    };
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(SerialNumber::from(index as u64 + 1));
    params.use_authority_key_identifier_extension = index != last;
    if index == 0 {
        params.subject_alt_names = vec![dns(HOST)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![Usage::ServerAuth, Usage::ClientAuth];
    } else {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    }
    params
}

impl ChainSpec {
    /// Generates a valid chain and adds up to two defects. Also returns the defects' names.
    fn random(random: &mut Random) -> (Self, Vec<String>) {
        let last = 1 + random.below(4);
        let mut spec = Self {
            members: (0..=last).map(|index| member(index, last)).collect(),
            forged: None,
            missing: None,
            revoked: None,
            has_crls: random.below(4) == 0,
            trusts_all: random.below(4) == 0,
            as_server: random.below(2) == 0,
        };
        let flaws = (0..random.below(3))
            .map(|_| spec.add_defect(random))
            .collect();
        (spec, flaws)
    }

    fn add_defect(&mut self, random: &mut Random) -> String {
        let last = self.members.len() - 1;
        let index = random.below(self.members.len());
        let position = match index {
            0 => "leaf",
            _ if index == last => "root",
            _ if self.trusts_all => "trusted middle",
            _ => "middle",
        };
        let what = match random.below(10) {
            0 if index != last => {
                self.forged = Some(index);
                "signed by another key"
            }
            1 if index != 0 && index != last => {
                self.missing = Some(index);
                "not sent"
            }
            2 if index != last => {
                self.has_crls = true;
                self.revoked = Some(index);
                "revoked"
            }
            3 if index != last => {
                let params = &mut self.members[index];
                params.use_authority_key_identifier_extension = false;
                let other = vec![0x30, 6, 0x80, 4, 1, 2, 3, 4];
                let other = CustomExtension::from_oid_content(&[2, 5, 29, 35], other);
                params.custom_extensions.push(other);
                "key identifier of another issuer"
            }
            4..=6 => self.change(index, random.pick(&COMMON_DEFECTS)),
            _ if index == 0 => self.change(index, random.pick(&LEAF_DEFECTS)),
            _ => self.change(index, random.pick(&ISSUER_DEFECTS)),
        };
        format!("{position}: {what}")
    }

    fn change(&mut self, index: usize, change: &(&'static str, Change)) -> &'static str {
        change.1(&mut self.members[index]);
        change.0
    }
}

/// The PEM inputs that our verifier and `openssl verify` both get for one chain.
struct Files {
    node: Node,
    trust: String,
    crls: Vec<String>,
}

fn sign(spec: &ChainSpec, keys: &[KeyPair]) -> Files {
    let last = spec.members.len() - 1;
    let pem = |index: usize| {
        let above = (index + 1).min(last);
        let signing = match spec.forged == Some(index) {
            true => &keys[keys.len() - 1],
            false => &keys[above],
        };
        let issuer = Issuer::from_params(&spec.members[above], signing);
        let signed = spec.members[index].signed_by(&keys[index], &issuer);
        signed.unwrap().pem()
    };
    let all: Vec<String> = (0..=last).map(pem).collect();
    let sent = (0..last).filter(|index| spec.missing != Some(*index));
    let trusted = match spec.trusts_all {
        true => &all[1..],
        false => &all[last..],
    };
    let crl = |index: usize| {
        let issuer = Issuer::from_params(&spec.members[index], &keys[index]);
        let revoked = spec.revoked.filter(|revoked| revoked + 1 == index);
        crl_params(revoked).signed_by(&issuer).ok()?.pem().ok()
    };
    Files {
        node: Node {
            leaf: all[0].clone(),
            chain: sent.map(|index| all[index].as_str()).collect(),
            key: keys[0].serialize_pem(),
            not_before: None,
        },
        trust: trusted.concat(),
        crls: match spec.has_crls {
            true => (1..=last).filter_map(crl).collect(),
            false => Vec::new(),
        },
    }
}

fn crl_params(revoked: Option<usize>) -> CertificateRevocationListParams {
    let revoked = revoked.map(|index| RevokedCertParams {
        serial_number: SerialNumber::from(index as u64 + 1),
        revocation_time: date_time_ymd(2001, 1, 1),
        reason_code: None,
        invalidity_date: None,
    });
    CertificateRevocationListParams {
        this_update: date_time_ymd(2001, 1, 1),
        next_update: date_time_ymd(3000, 1, 1),
        crl_number: SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: revoked.into_iter().collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    }
}

/// Verifies the chain in a handshake with a peer that presents it.
fn verify_with_node(files: &Files, as_server: bool, own: &Node) -> Result<(), String> {
    let verifier = load(&Options {
        trust: vec![TrustSource::Source(bytes(&files.trust))],
        revocation_lists: files.crls.iter().map(|crl| bytes(crl)).collect(),
        client_auth: ClientAuth::Required,
        ..own.options()
    });
    let (mut filter, mut peer) = match as_server {
        true => {
            let peer = peer::listen(&files.node, &files.node, &[b"zt/1"]);
            (Filter::dial(&verifier, HOST).unwrap(), peer.into())
        }
        false => {
            let config = peer::client_config_trusting_all(&files.node);
            (Filter::accept(&verifier), peer::dial(config).into())
        }
    };
    let (error, _) = peer::exchange(&mut filter, &mut Vec::new(), &mut peer);
    error.map_or(Ok(()), |error| Err(error.to_string()))
}

/// Starts `openssl verify` on the chain, without waiting for it.
fn spawn_openssl(files: &Files, as_server: bool, dir: &TempDir) -> Child {
    let path = |name: &str, content: &str| {
        let path = dir.0.join(name);
        fs::write(&path, content).unwrap();
        path
    };
    let mut command = Command::new("openssl");
    command.args(["verify", "-no-CAstore", "-no-CApath", "-CAfile"]);
    command.arg(path("trust.pem", &files.trust));
    command
        .arg("-untrusted")
        .arg(path("chain.pem", &files.node.chain));
    if !files.crls.is_empty() {
        let crls = path("lists.pem", &files.crls.concat());
        command.args(["-crl_check_all", "-CRLfile"]).arg(crls);
    }
    match as_server {
        true => command.args(["-purpose", "sslserver", "-verify_hostname", HOST]),
        false => command.args(["-purpose", "sslclient"]),
    };
    command.arg(path("leaf.pem", &files.node.leaf));
    let quiet = command.stdout(Stdio::null()).stderr(Stdio::piped());
    quiet.spawn().unwrap()
}

fn openssl_result(openssl: Child) -> Result<(), String> {
    let output = openssl.wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let mut errors = stderr.lines().filter(|line| line.starts_with("error "));
    match output.status.success() {
        true => Ok(()),
        false => Err(errors.next().unwrap_or(&stderr).to_owned()),
    }
}

struct TempDir(PathBuf);

impl TempDir {
    fn new() -> Self {
        let path = env::temp_dir().join(format!("ztransport-openssl-{}", process::id()));
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn env_or(variable: &str, default: u64) -> u64 {
    let given = env::var(variable).ok();
    given.map_or(default, |given| given.parse().unwrap())
}

#[test]
#[ignore = "slow; `make test-all` runs it"]
fn random_chains_verify_as_in_openssl_except_for_known_differences() {
    if Command::new("openssl").arg("version").output().is_err() {
        eprintln!("skipped: there is no command openssl");
        return;
    }
    let (seed, count) = (env_or("CHAINS_SEED", SEED), env_or("CHAINS_COUNT", COUNT));
    let mut random = Random(seed);
    let keys: Vec<KeyPair> = (0..6).map(|_| KeyPair::generate().unwrap()).collect();
    let (own, dir) = (Ca::new("own").issue(), TempDir::new());
    let mut table: BTreeMap<(Accepts, String, String), u32> = BTreeMap::new();
    let mut agreed = [0, 0];
    for _ in 0..count {
        let (spec, flaws) = ChainSpec::random(&mut random);
        let files = sign(&spec, &keys);
        let openssl = spawn_openssl(&files, spec.as_server, &dir);
        let node = verify_with_node(&files, spec.as_server, &own);
        let (accepts, refusal) = match (node, openssl_result(openssl)) {
            (Ok(()), Err(refusal)) => (Accepts::Node, refusal),
            (Err(refusal), Ok(())) => (Accepts::OpenSsl, refusal),
            (node, _) => {
                agreed[usize::from(node.is_ok())] += 1;
                continue;
            }
        };
        let (what, why) = match flaws
            .iter()
            .find_map(|flaw| known_difference(flaw, accepts))
        {
            Some((what, why)) => (what.to_owned(), why.to_owned()),
            None => (format!("UNEXPLAINED: {}", flaws.join(" + ")), refusal),
        };
        *table.entry((accepts, what, why)).or_insert(0) += 1;
    }
    let [refused, accepted] = agreed;
    let mut text =
        format!("seed {seed}: of {count} chains both accept {accepted} and refuse {refused}\n");
    for ((accepts, what, why), times) in &table {
        writeln!(text, "| {times} | {accepts:?} | {what} | {why} |").unwrap();
    }
    println!("{text}");
    assert!(!text.contains("UNEXPLAINED"), "{text}");
}

fn known_difference(flaw: &str, accepts: Accepts) -> Option<(&'static str, &'static str)> {
    let is_meant = |one: &&(&str, Accepts, &str)| flaw.ends_with(one.0) && one.1 == accepts;
    KNOWN_DIFFERENCES
        .iter()
        .find(is_meant)
        .map(|one| (one.0, one.2))
}
