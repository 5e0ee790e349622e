//! Builds certificates that rcgen cannot generate, by replacing one field of a valid certificate
//! and signing it again.

use rcgen::SigningKey;

/// The index of subjectPublicKeyInfo in a TBSCertificate (RFC 5280 section 4.1).
pub(crate) const PUBLIC_KEY: usize = 6;
/// The index of the signature algorithm in a TBSCertificate.
pub(crate) const ALGORITHM: usize = 2;

/// Encodes a DER element.
pub(crate) fn element(tag: u8, body: &[u8]) -> Vec<u8> {
    let [high, low] = u16::try_from(body.len()).unwrap().to_be_bytes();
    let header = match body.len() {
        0..=127 => vec![tag, low],
        128..=255 => vec![tag, 0x81, low],
        _ => vec![tag, 0x82, high, low],
    };
    [header, body.to_vec()].concat()
}

pub(crate) fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    element(0x30, &parts.concat())
}

/// Encodes an AlgorithmIdentifier from the content of its OID and already encoded parameters.
pub(crate) fn algorithm(oid: &[u8], parameters: &[u8]) -> Vec<u8> {
    sequence(&[&element(6, oid), parameters])
}

/// Encodes a SubjectPublicKeyInfo.
pub(crate) fn public_key(algorithm: &[u8], key: &[u8]) -> Vec<u8> {
    sequence(&[algorithm, &element(3, &[&[0], key].concat())])
}

/// Returns the certificate `pem` with its field at `index` replaced, signed by `issuer`.
pub(crate) fn replaced(pem: &str, index: usize, field: &[u8], issuer: &impl SigningKey) -> String {
    let der = pem::parse(pem).unwrap().into_contents();
    let [signed, outer, _signature] = &elements(body(&der))[..] else {
        panic!("a certificate has three parts");
    };
    let mut fields: Vec<&[u8]> = elements(body(signed));
    fields[index] = field;
    let outer = if index == ALGORITHM { field } else { *outer };
    let signed = sequence(&fields);
    let signature = issuer.sign(&signed).unwrap();
    let signature = element(3, &[&[0], &signature[..]].concat());
    let forged = sequence(&[&signed, outer, &signature]);
    pem::encode(&pem::Pem::new("CERTIFICATE", forged))
}

/// Returns the certificate `pem` as X.509 version 1, which has no version field and no extensions.
pub(crate) fn version_1(pem: &str, issuer: &impl SigningKey) -> String {
    replaced(&replaced(pem, PUBLIC_KEY + 1, &[], issuer), 0, &[], issuer)
}

/// Splits the content of a constructed DER element into its children, each with its header.
fn elements(mut body: &[u8]) -> Vec<&[u8]> {
    let mut found = Vec::new();
    while !body.is_empty() {
        let (one, rest) = body.split_at(header_and_length(body).iter().sum());
        found.push(one);
        body = rest;
    }
    found
}

fn body(element: &[u8]) -> &[u8] {
    &element[header_and_length(element)[0]..]
}

fn header_and_length(der: &[u8]) -> [usize; 2] {
    match der[1] {
        short @ 0..=0x7f => [2, usize::from(short)],
        0x81 => [3, usize::from(der[2])],
        0x82 => [4, usize::from(u16::from_be_bytes([der[2], der[3]]))],
        long => panic!("no certificate here has a length of form {long:#x}"),
    }
}
