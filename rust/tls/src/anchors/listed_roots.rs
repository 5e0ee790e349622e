//! The public roots that webpki-roots lacks, which are known only by hashes.
//!
//! webpki-roots has the roots that may serve browsers today. Other root programs also list roots for
//! client certificates, and a retired root still has its customers. `public_roots.txt` has those, and
//! the crate's current roots too, so that no update can drop one unnoticed.

use std::collections::HashSet;
use std::fmt::Write;
use std::sync::LazyLock;

use sha2::{Digest, Sha256};

/// The hashes of the key and the name of each root that webpki-roots lacks.
static LISTED: LazyLock<Vec<(&str, &str)>> = LazyLock::new(|| {
    let roots = webpki_roots::TLS_SERVER_ROOTS.iter();
    let current: HashSet<_> = roots
        .map(|root| hash(&root.subject_public_key_info))
        .collect();
    ever_listed()
        .filter(|(key, _)| !current.contains(*key))
        .collect()
});

/// Whether a listed root has this key, which is DER without the outer tag and length.
pub(crate) fn has_key(key: &[u8]) -> bool {
    let wanted = hash(key);
    LISTED.iter().any(|(key, _)| *key == wanted)
}

/// Whether a listed root has this name, which is DER without the outer tag and length.
pub(crate) fn has_name(name: &[u8]) -> bool {
    let wanted = hash(name);
    LISTED.iter().any(|(_, name)| *name == wanted)
}

fn ever_listed() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = include_str!("public_roots.txt").lines();
    lines
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| {
            let mut fields = line.split(' ');
            fields.next().zip(fields.next())
        })
}

fn hash(bytes: &[u8]) -> String {
    let mut hex = String::new();
    for byte in Sha256::digest(bytes) {
        let _ = write!(hex, "{byte:02x}"); // Writing to a string cannot fail.
    }
    hex
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_has_every_root_that_an_update_of_webpki_roots_could_drop() {
        for root in webpki_roots::TLS_SERVER_ROOTS {
            let (key, name) = (hash(&root.subject_public_key_info), hash(&root.subject));
            assert!(
                ever_listed().any(|listed| listed == (&key, &name)),
                "public_roots.txt lacks the key {key}: run `.venv/bin/python scripts/public_roots.py`"
            );
        }
    }

    #[test]
    fn the_list_keeps_the_roots_of_all_releases_up_to_1_0_10() {
        let keys: String = ever_listed().take(253).map(|(key, _)| key).collect();
        let expected = "c2030a7f9d9511ee69f4ac3bfc12e6572cb29da8ee50e397353144d1ae53a71d";
        assert_eq!(
            hash(keys.as_bytes()),
            expected,
            "lines may only be appended"
        );
    }
}
