//! Finds identity patterns that no name in a certificate can match.

use std::net::IpAddr;

use crate::config::Options;
use crate::error::Error;

/// Returns a warning for each allow pattern that can never match.
///
/// A deny pattern that can never match is an error: it would admit the peer that it is meant to
/// keep out.
pub(crate) fn check(options: &Options) -> Result<Vec<String>, Error> {
    let never = |pattern: &str, flaw: &str| format!("{pattern:?} can never match; {flaw}");
    let mut warnings = Vec::new();
    for pattern in &options.allowed_identities {
        let Some(flaw) = flaw(pattern.strip_prefix('!').unwrap_or(pattern)) else {
            continue;
        };
        let reason = never(pattern, flaw);
        if pattern.contains('!') {
            return Err(Error::configuration("allowed_identities", reason));
        }
        warnings.push(format!("allowed_identities: {reason}"));
    }
    for (option, claims) in [
        ("node_identities", &options.node_identities),
        ("role_identities", &options.role_identities),
    ] {
        for (_, pattern) in claims {
            let flaw = flaw(&pattern.replace("{node_id}", "*").replace("{role}", "*"));
            warnings.extend(flaw.map(|flaw| format!("{option}: {}", never(pattern, flaw))));
        }
    }
    Ok(warnings)
}

/// Whether an identity pattern applies to a certificate's URIs, and not to its host names and IP
/// addresses.
pub(crate) fn is_uri(pattern: &str) -> bool {
    pattern.contains("://") || pattern.starts_with("urn:")
}

/// Returns advice on fixing `pattern` if it can never match, and `None` otherwise.
fn flaw(pattern: &str) -> Option<&'static str> {
    if !pattern.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Some("remove spaces and line breaks, and write international names as xn--");
    }
    match is_uri(pattern) {
        true => uri_flaw(pattern),
        false if pattern.parse::<IpAddr>().is_ok() => None,
        false => host_flaw(pattern),
    }
}

fn uri_flaw(pattern: &str) -> Option<&'static str> {
    let (scheme, rest) = pattern.split_once("://")?;
    if !consists_of(scheme, u8::is_ascii_alphanumeric, "+-.*") {
        return Some("write the URI alone, without a prefix such as URI:");
    }
    let is_workload = scheme == "spiffe"
        && consists_of(rest, u8::is_ascii_alphanumeric, "-._/*")
        && !rest.split('/').any(str::is_empty)
        && (rest.contains('/') || rest.contains("**"));
    if scheme.eq_ignore_ascii_case("spiffe") && !is_workload {
        return Some("write one id as spiffe://DOMAIN/PATH, or a domain as spiffe://DOMAIN/**");
    }
    (rest.contains(',') && rest.contains("://")).then_some("give each URI as an item of its own")
}

fn host_flaw(pattern: &str) -> Option<&'static str> {
    if pattern.contains('/') {
        return Some("write a network with stars, as in 10.0.0.*");
    }
    if pattern.contains(':') {
        let is_v6 = pattern.contains('*')
            && consists_of(pattern, u8::is_ascii_hexdigit, ":*")
            && !pattern.split(':').any(has_leading_zero);
        let remedy = "leave out ports, brackets, leading zeros and prefixes such as DNS:";
        return (!is_v6).then_some(remedy);
    }
    if !consists_of(pattern, u8::is_ascii_alphanumeric, "-._*") {
        return Some("write one host name, address or URI; only * and ** are wildcards");
    }
    if pattern.split('.').any(str::is_empty) {
        return Some("remove the extra dot, or write a domain as **.example");
    }
    ipv4_flaw(pattern)
}

fn ipv4_flaw(pattern: &str) -> Option<&'static str> {
    let is_numeric = consists_of(pattern, u8::is_ascii_digit, ".*")
        && pattern.contains('.')
        && pattern.bytes().any(|byte| byte.is_ascii_digit());
    let is_octet =
        |part: &str| !has_leading_zero(part) && (part.contains('*') || part.parse::<u8>().is_ok());
    let count = pattern.split('.').count();
    let is_address =
        pattern.split('.').all(is_octet) && (count == 4 || count < 4 && pattern.contains("**"));
    (is_numeric && !is_address)
        .then_some("an address must have four parts from 0 to 255, as in 10.0.*.*")
}

fn has_leading_zero(part: &str) -> bool {
    part.starts_with('0') && part.trim_end_matches('*').len() > 1
}

fn consists_of(text: &str, class: fn(&u8) -> bool, others: &str) -> bool {
    let is_allowed = |byte| class(&byte) || others.as_bytes().contains(&byte);
    text.bytes().all(is_allowed)
}
