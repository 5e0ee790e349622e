//! Identity rules: globs over the names of a verified certificate, and SPIFFE ids.

use std::net::IpAddr;

use crate::error::{Error, ErrorKind};
use crate::policy::pattern::is_uri;
use crate::x509::certificate::{Name, listed};

const IDENTITIES_OPTION: &str = "allowed_identities";
const NODES_OPTION: &str = "node_identities";
const ROLES_OPTION: &str = "role_identities";
const NODE_REMEDY: &str = "use the node id that the certificate is for, or map this id to one of its names in \
     node_identities";
const ROLE_REMEDY: &str = "omit the role, or map it to one of those names in role_identities";
// Placeholders that a pattern may contain for the claimed node id and role.
const NODE_ID: &str = "{node_id}";
const ROLE: &str = "{role}";
/// The key of the fallback entry in `node_identities` and `role_identities`, which applies to node
/// ids and roles without an entry of their own.
const ANY: &str = "*";
const SCHEME: &str = "spiffe://";
/// Longest SPIFFE id, in bytes (SPIFFE-ID section 2.3).
const ID_BYTES_MAX: usize = 2048;

/// The allow and deny patterns of `allowed_identities`. A deny pattern takes precedence.
#[derive(Clone, Debug)]
pub(crate) struct IdentityFilter {
    allow: Vec<Glob>,
    deny: Vec<Glob>,
}

impl IdentityFilter {
    pub(crate) fn parse(patterns: &[String]) -> Result<Self, Error> {
        let (mut allow, mut deny) = (Vec::new(), Vec::new());
        for pattern in patterns {
            match pattern.strip_prefix('!') {
                Some(denied) => deny.push(Glob::parse(denied)?),
                None => allow.push(Glob::parse(pattern)?),
            }
        }
        Ok(Self { allow, deny })
    }

    /// Whether there is an allow list, so that unlisted peers are rejected.
    pub(crate) fn is_restricted(&self) -> bool {
        !self.allow.is_empty()
    }

    /// Whether there is any allow or deny pattern. If so, peers need a certificate: without one, a
    /// denied peer could not be recognized.
    pub(crate) fn has_rules(&self) -> bool {
        !self.allow.is_empty() || !self.deny.is_empty()
    }

    pub(crate) fn check(&self, names: &[Name]) -> Result<(), Error> {
        let is_in = |list: &[Glob]| {
            names
                .iter()
                .any(|name| list.iter().any(|g| g.matches(name)))
        };
        if is_in(&self.deny) || (self.is_restricted() && !is_in(&self.allow)) {
            let detail = format!("its names: {}", listed(names));
            return Err(Error::with_detail(ErrorKind::IdentityNotAllowed, detail));
        }
        Ok(())
    }
}

/// The patterns that a peer's certificate must match for it to claim a node id and roles.
#[derive(Clone, Debug)]
pub(crate) struct ClaimRules {
    nodes: Vec<(String, String)>,
    roles: Vec<(String, String)>,
}

impl ClaimRules {
    pub(crate) fn parse(
        nodes: &[(String, String)],
        roles: &[(String, String)],
    ) -> Result<Self, Error> {
        for (patterns, option) in [(nodes, NODES_OPTION), (roles, ROLES_OPTION)] {
            for (_, pattern) in patterns {
                Glob::parse_for(pattern, "", "", option)?;
            }
        }
        Ok(Self {
            nodes: nodes.to_vec(),
            roles: roles.to_vec(),
        })
    }

    /// Whether node ids or roles are restricted.
    pub(crate) fn has_rules(&self) -> bool {
        !self.nodes.is_empty() || !self.roles.is_empty()
    }

    /// Fails unless the certificate's `names` match the pattern for the `node_id` that the peer
    /// claims, and the pattern for each of its `roles`. If only node ids have patterns, every role
    /// is rejected.
    pub(crate) fn check(
        &self,
        node_id: &str,
        roles: &[String],
        names: &[Name],
    ) -> Result<(), Error> {
        let has = |pattern: &str, role: &str, option: &str| {
            let glob = Glob::parse_for(pattern, node_id, role, option);
            glob.is_ok_and(|glob| names.iter().any(|name| glob.matches(name)))
        };
        let is_node =
            || entry(&self.nodes, node_id).is_some_and(|glob| has(glob, "", NODES_OPTION));
        if !self.nodes.is_empty() && !is_node() {
            return Err(
                claim_error(&format!("to be node {node_id}"), names).with_remedy(NODE_REMEDY)
            );
        }
        let is_role = |role: &String| {
            entry(&self.roles, role).is_some_and(|glob| has(glob, role, ROLES_OPTION))
        };
        match roles.iter().find(|role| !is_role(role)) {
            Some(role) if self.has_rules() => {
                Err(claim_error(&format!("the role {role}"), names).with_remedy(ROLE_REMEDY))
            }
            _ => Ok(()),
        }
    }
}

/// Whether there are patterns, and each has a part that a client cannot choose.
pub(crate) fn are_specific<'a>(patterns: impl Iterator<Item = &'a String>) -> bool {
    let is_specific = |pattern: &String| {
        let name = pattern.rsplit("://").next().unwrap_or_default();
        let fixed = name.replace(NODE_ID, "");
        fixed.contains(|character| !matches!(character, '*' | '.' | '/'))
    };
    let mut patterns = patterns.peekable();
    patterns.peek().is_some() && patterns.all(is_specific)
}

fn entry<'a>(patterns: &'a [(String, String)], wanted: &str) -> Option<&'a str> {
    let find = |wanted: &str| patterns.iter().find(|(key, _)| key == wanted);
    let found = find(wanted).or_else(|| find(ANY));
    found.map(|(_, pattern)| pattern.as_str())
}

fn claim_error(claim: &str, names: &[Name]) -> Error {
    let detail = format!("it claims {claim}, its names: {}", listed(names));
    Error::with_detail(ErrorKind::IdentityNotAllowed, detail)
}

/// A compiled name pattern. `*` matches within a DNS label or a URI's path segment, and `**`
/// matches anything.
#[derive(Clone, Debug)]
struct Glob {
    is_uri: bool,
    tokens: Vec<Token>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Token {
    Byte(u8),
    /// The wildcard `*`: any bytes except the separator, `.` in host names and `/` in URIs.
    Part,
    /// The wildcard `**`: any bytes, including separators.
    All,
}

impl Glob {
    fn parse(pattern: &str) -> Result<Self, Error> {
        Self::parse_for(pattern, NODE_ID, ROLE, IDENTITIES_OPTION)
    }

    /// Compiles `pattern` with its placeholders replaced by `node_id` and `role`. Those two values
    /// come from the peer, so a `*` in them is not a wildcard.
    fn parse_for(pattern: &str, node_id: &str, role: &str, option: &str) -> Result<Self, Error> {
        if pattern.is_empty() {
            return Err(Error::configuration(option, "holds an empty pattern"));
        }
        // An IPv6 address has many spellings. A certificate's addresses are compared in the
        // canonical one, so a pattern that is an address is converted to it.
        let address = pattern.parse().map(|address: IpAddr| address.to_string());
        let pattern = address.as_deref().unwrap_or(pattern);
        let is_uri = is_uri(pattern);
        let literal = |byte: u8| match is_uri {
            true => Token::Byte(byte),
            false => Token::Byte(byte.to_ascii_lowercase()),
        };
        let mut tokens = Vec::with_capacity(pattern.len());
        let mut rest = pattern.as_bytes();
        while let Some((&byte, after)) = rest.split_first() {
            rest = after;
            for (placeholder, filled) in [(NODE_ID, node_id), (ROLE, role)] {
                if let Some(behind) = after.strip_prefix(&placeholder.as_bytes()[1..])
                    && byte == b'{'
                {
                    tokens.extend(filled.bytes().map(literal));
                    rest = behind;
                }
            }
            if rest.len() < after.len() {
                continue;
            }
            match (byte, tokens.last()) {
                (b'*', Some(Token::Part | Token::All)) => {
                    tokens.pop();
                    tokens.push(Token::All);
                }
                (b'*', _) => tokens.push(Token::Part),
                _ => tokens.push(literal(byte)),
            }
        }
        Ok(Self { is_uri, tokens })
    }

    /// Whether `name` is of the kind that the pattern is for (URI, IP address or host name), and
    /// matches it. An empty name never matches.
    fn matches(&self, name: &Name) -> bool {
        let is_of_kind = match name {
            Name::Uri(_) => self.is_uri,
            Name::Ip(_) => !self.is_uri && self.may_be_address(),
            Name::Dns(text) => !self.is_uri && (self.may_be_host() || is_address(text)),
        };
        let separator = if self.is_uri { b'/' } else { b'.' };
        let text = name.text().bytes().map(|byte| match self.is_uri {
            true => byte,
            false => byte.to_ascii_lowercase(),
        });
        is_of_kind && !name.text().is_empty() && self.matches_bytes(text, separator)
    }

    /// Whether the pattern applies to host names. `10.0.*.*` must not match
    /// `10.0.attacker.example`.
    fn may_be_host(&self) -> bool {
        let has_digit = self.literals().any(|byte| byte.is_ascii_digit());
        !self.has_stars() || !self.may_be_address() || !has_digit
    }

    /// Whether the pattern applies to IP addresses. `fe*` must not match `fe80::1`.
    fn may_be_address(&self) -> bool {
        let crosses_dots =
            self.tokens.contains(&Token::All) || self.tokens.contains(&Token::Byte(b'.'));
        let is_v4 = |byte: u8| byte.is_ascii_digit() || byte == b'.';
        let is_v6 = |byte: u8| byte.is_ascii_hexdigit() || matches!(byte, b'.' | b':');
        !self.has_stars()
            || crosses_dots && self.literals().all(is_v4)
            || self.tokens.contains(&Token::Byte(b':')) && self.literals().all(is_v6)
    }

    fn has_stars(&self) -> bool {
        self.literals().count() < self.tokens.len()
    }

    fn literals(&self) -> impl Iterator<Item = u8> {
        self.tokens.iter().filter_map(|token| match token {
            Token::Byte(byte) => Some(*byte),
            Token::Part | Token::All => None,
        })
    }

    /// Matches by simulating an NFA, tracking all positions in the pattern at once. There is no
    /// backtracking, so the time is O(name length * pattern length) for any name.
    fn matches_bytes(&self, text: impl Iterator<Item = u8>, separator: u8) -> bool {
        let mut states = vec![false; self.tokens.len() + 1];
        states[0] = true;
        self.skip_stars(&mut states);
        for byte in text {
            let mut next = vec![false; states.len()];
            for (index, token) in self.tokens.iter().enumerate().filter(|(at, _)| states[*at]) {
                match token {
                    Token::Byte(wanted) => next[index + 1] |= *wanted == byte,
                    Token::Part => next[index] |= byte != separator,
                    Token::All => next[index] = true,
                }
            }
            self.skip_stars(&mut next);
            states = next;
        }
        states.last().copied().unwrap_or_default()
    }

    /// Advances the matcher's `states` past wildcards: a wildcard may match zero bytes, so if its
    /// position in the pattern is active, the next position is too.
    fn skip_stars(&self, states: &mut [bool]) {
        for (index, token) in self.tokens.iter().enumerate() {
            states[index + 1] |= states[index] && !matches!(token, Token::Byte(_));
        }
    }
}

/// Whether a dNSName is really an IP address, a common mistake in certificates.
fn is_address(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok()
}

/// The trust domain of a SPIFFE id (SPIFFE-ID section 2); `None` if `uri` is not a valid workload
/// id.
pub(crate) fn trust_domain(uri: &str) -> Option<&str> {
    let rest = uri
        .strip_prefix(SCHEME)
        .filter(|_| uri.len() <= ID_BYTES_MAX)?;
    let (domain, path) = rest.split_once('/')?;
    let is_domain = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_');
    let is_path = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    let segment = |text: &str| !matches!(text, "" | "." | "..") && text.bytes().all(is_path);
    let is_valid = !domain.is_empty() && domain.bytes().all(is_domain);
    (is_valid && path.split('/').all(segment)).then_some(domain)
}

/// The trust domain of a certificate's SPIFFE id. Fails unless that is its only URI name.
pub(crate) fn spiffe_domain(names: &[Name]) -> Result<&str, Error> {
    let mut uris = names.iter().filter_map(|name| match name {
        Name::Uri(uri) => Some(uri.as_str()),
        _ => None,
    });
    let domain = match (uris.next(), uris.next()) {
        (Some(uri), None) => trust_domain(uri),
        _ => None,
    };
    domain.ok_or_else(|| {
        let detail = format!(
            "exactly one SPIFFE id is required; its names: {}",
            listed(names)
        );
        Error::with_detail(ErrorKind::IdentityNotAllowed, detail)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(patterns: &[&str], name: &Name) -> bool {
        let patterns: Vec<_> = patterns.iter().map(ToString::to_string).collect();
        let allowed = IdentityFilter::parse(&patterns).unwrap();
        allowed.check(std::slice::from_ref(name)).is_ok()
    }

    fn uri(text: &str) -> Name {
        Name::Uri(text.to_owned())
    }

    fn dns(text: &str) -> Name {
        Name::Dns(text.to_owned())
    }

    #[test]
    fn single_star_matches_within_a_label_and_double_star_across_labels() {
        assert!(allows(&["*.example"], &dns("a.example")));
        assert!(!allows(&["*.example"], &dns("a.b.example")));
        assert!(allows(&["**.example"], &dns("a.b.example")));
        assert!(allows(&["node-*.example"], &dns("NODE-7.Example")));
        assert!(allows(
            &["spiffe://d/broker/*"],
            &uri("spiffe://d/broker/1.2")
        ));
        assert!(!allows(
            &["spiffe://d/broker/*"],
            &uri("spiffe://d/broker/1/2")
        ));
        assert!(allows(&["spiffe://d/**"], &uri("spiffe://d/broker/1/2")));
        assert!(!allows(&["spiffe://d/Broker"], &uri("spiffe://d/broker")));
        assert!(allows(&["10.0.*.*"], &Name::Ip("10.0.3.4".to_owned())));
    }

    #[test]
    fn uri_patterns_and_dns_patterns_match_only_their_own_kind_of_name() {
        assert!(!allows(&["**"], &uri("spiffe://d/x")));
        assert!(!allows(&["**://**"], &dns("d.example")));
        assert!(allows(&["**://**"], &uri("spiffe://d/x")));
        assert!(allows(&["urn:node:*"], &uri("urn:node:7")));
    }

    #[test]
    fn ip_pattern_does_not_match_host_names() {
        let ip = |text: &str| Name::Ip(text.to_owned());
        for (pattern, host) in [
            ("10.0.*.*", "10.0.attacker.example"),
            ("10.**", "10.attacker.example"),
            ("10.0.*", "10.0.example"),
            ("fd00:*", "fd00:x"),
        ] {
            assert!(!allows(&[pattern], &dns(host)), "{host} by {pattern}");
        }
        for pattern in ["10.0.*.*", "10.**", "10.0.3.4", "*.*.*.*", "**"] {
            assert!(allows(&[pattern], &ip("10.0.3.4")), "{pattern}");
            assert!(allows(&[pattern], &dns("10.0.3.4")), "{pattern}");
        }
        assert!(allows(&["fd00:*"], &ip("fd00::1:2")));
        assert!(allows(&["7"], &dns("7")) && allows(&["*.*"], &dns("a.example")));
    }

    #[test]
    fn host_name_pattern_does_not_match_ip_addresses() {
        for pattern in ["fe*", "*", "2*", "**.example"] {
            for address in ["fe80::1", "2001:db8::1"] {
                let address = Name::Ip(address.to_owned());
                assert!(!allows(&[pattern], &address), "{address:?} by {pattern}");
            }
        }
        assert!(allows(&["fe*"], &dns("fe80")) && allows(&["2*"], &dns("2")));
    }

    #[test]
    fn wildcards_do_not_match_an_empty_name() {
        for pattern in ["*", "**"] {
            assert!(!allows(&[pattern], &dns("")));
        }
    }

    #[test]
    fn deny_pattern_overrides_allow_and_without_allow_patterns_admits_other_names() {
        assert!(allows(&["!a.example"], &dns("b.example")));
        assert!(!allows(&["!a.example"], &dns("a.example")));
        assert!(!allows(&["*.example", "!a.example"], &dns("a.example")));
        assert!(!allows(&["*.example", "!a.example"], &dns("a.other")));
        let allowed = IdentityFilter::parse(&["a".to_owned()]).unwrap();
        assert!(allowed.check(&[]).is_err() && allowed.has_rules());
        let denying = IdentityFilter::parse(&["!a".to_owned()]).unwrap();
        assert!(denying.has_rules() && !denying.is_restricted());
        assert!(IdentityFilter::parse(&[String::new()]).is_err());
        assert!(IdentityFilter::parse(&["!".to_owned()]).is_err());
    }

    #[test]
    fn claimed_node_id_requires_a_matching_certificate_name() {
        let entry = |id: &str, pattern: &str| (id.to_owned(), pattern.to_owned());
        let nodes = [
            entry("special", "odd.example"),
            entry("*", "spiffe://d/{node_id}"),
        ];
        let claims = ClaimRules::parse(&nodes, &[]).unwrap();
        let check = |id: &str, name: Name| claims.check(id, &[], &[name]).is_ok();
        assert!(check("a", uri("spiffe://d/a")) && check("special", dns("odd.example")));
        assert!(!check("a", uri("spiffe://d/b")) && !check("special", uri("spiffe://d/special")));
        assert!(!check("*", uri("spiffe://d/b")) && check("*", uri("spiffe://d/*")));
        assert!(claims.check("a", &[], &[]).is_err());
        let nothing = ClaimRules::parse(&[], &[]).unwrap();
        assert!(nothing.check("a", &[], &[]).is_ok() && !nothing.has_rules());
        assert!(ClaimRules::parse(&[entry("a", "")], &[]).is_err());
        assert!(ClaimRules::parse(&[], &[entry("a", "")]).is_err());
    }

    #[test]
    fn each_claimed_role_requires_a_matching_certificate_name() {
        let entry = |key: &str, pattern: &str| (key.to_owned(), pattern.to_owned());
        let roles = |roles: &[&str]| roles.iter().map(ToString::to_string).collect::<Vec<_>>();
        let by_role = [
            entry("*", "spiffe://d/{role}/{node_id}"),
            entry("gateway", "gw-*.example"),
        ];
        let claims = ClaimRules::parse(&[], &by_role).unwrap();
        let names = [uri("spiffe://d/broker/a"), dns("gw-1.example")];
        let check = |id: &str, given: &[&str]| claims.check(id, &roles(given), &names).is_ok();
        assert!(check("a", &[]) && check("b", &[]));
        assert!(check("a", &["broker"]) && check("a", &["broker", "gateway"]));
        assert!(!check("b", &["broker"]) && !check("a", &["broker", "admin"]));
        // With patterns for node ids but none for roles, no role may be claimed.
        let claims = ClaimRules::parse(&[entry("*", "**")], &[]).unwrap();
        let names = [dns("a.example")];
        assert!(claims.check("a", &[], &names).is_ok());
        assert!(claims.check("a", &roles(&["broker"]), &names).is_err());
        // With no patterns configured, a peer may claim any node id and role.
        let claims = ClaimRules::parse(&[], &[]).unwrap();
        assert!(claims.check("a", &roles(&["broker"]), &[]).is_ok());
    }

    #[test]
    fn only_valid_spiffe_workload_ids_have_a_trust_domain() {
        assert_eq!(trust_domain("spiffe://a.b/c/d"), Some("a.b"));
        for wrong in [
            "spiffe://a.b",
            "spiffe://a.b/",
            "spiffe:///c",
            "spiffe://A.b/c",
            "spiffe://a.b/c/",
            "spiffe://a.b/../c",
            "spiffe://a.b:1/c",
            "spiffe://u@a.b/c",
            "spiffe://a.b/c?d",
            "https://a.b/c",
        ] {
            assert_eq!(trust_domain(wrong), None, "{wrong}");
        }
        assert_eq!(
            trust_domain(&format!("spiffe://a/{}", "c".repeat(2048))),
            None
        );
    }
}
