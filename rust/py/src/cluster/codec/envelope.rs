//! Sealing and opening of gossip datagrams.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyTuple};
use ztransport_gossip::limits::{
    COUNTER_MAX, DATAGRAM_BYTES_CEILING, ENVELOPE_BYTES, HEADER_BYTES,
};
use ztransport_gossip::seal::Cipher;
use ztransport_gossip::wire::{Header, Kind};

use super::keys::{Secret, with_keys};
use super::malformed;
use crate::cluster::misuse;
use crate::errors;

const KINDS: [(&str, Kind); 3] = [
    ("sealed", Kind::Sealed),
    ("hello", Kind::Hello),
    ("hello_reply", Kind::HelloReply),
];

/// Return a gossip datagram for ``receiver``: header, sealed body and authentication tag.
#[pyfunction]
#[expect(
    clippy::too_many_arguments,
    reason = "they are those of the Python function"
)]
pub(crate) fn gossip_seal<'py>(
    py: Python<'py>,
    body: &[u8],
    key: Option<&[u8]>,
    cluster: &str,
    sender: u64,
    counter: u64,
    receiver: u64,
    epoch: u8,
    kind: &str,
    cipher: &str,
) -> PyResult<Bound<'py, PyBytes>> {
    let kind = KINDS.iter().find(|(name, _)| *name == kind);
    let Some((_, kind)) = kind else {
        return Err(errors::configuration(
            py,
            "kind must be sealed, hello or hello_reply",
        ));
    };
    if sender == 0 || !(1..=COUNTER_MAX).contains(&counter) {
        let text = format!("sender must not be 0, and counter must be 1 to {COUNTER_MAX}");
        return Err(errors::configuration(py, &text));
    }
    if body.len() + ENVELOPE_BYTES > DATAGRAM_BYTES_CEILING {
        let text = format!("a datagram must have at most {DATAGRAM_BYTES_CEILING} bytes");
        return Err(errors::error(py, "LimitExceeded", &text, None));
    }
    let mut out = Vec::with_capacity(body.len() + ENVELOPE_BYTES);
    out.resize(HEADER_BYTES, 0);
    out.extend_from_slice(body);
    let header = Header {
        kind: *kind,
        epoch,
        sid: sender,
        counter,
    };
    let secret = secret(py, key, cluster, epoch, cipher)?;
    let sealed = with_keys(secret, sender, |keyring, key| {
        keyring.seal_as(key, header, receiver, &mut out);
        Some(())
    });
    sealed.map_err(|error| misuse(py, &error))?;
    Ok(PyBytes::new(py, &out))
}

/// Authenticate and decrypt a gossip datagram; return kind, epoch, sender, counter and body.
#[pyfunction]
pub(crate) fn gossip_open<'py>(
    py: Python<'py>,
    datagram: &[u8],
    key: Option<&[u8]>,
    cluster: &str,
    receiver: u64,
    epoch: u8,
    cipher: &str,
) -> PyResult<Bound<'py, PyTuple>> {
    let header = Header::decode(datagram);
    let header = header.ok_or_else(|| malformed(py, "the header is not gossip's"))?;
    if header.kind.is_plain() != key.is_none() {
        let text = "the datagram is plaintext, and a sealed one is expected, or the reverse";
        return Err(malformed(py, text));
    }
    if key.is_some() && header.epoch != epoch {
        let text = format!("the datagram is of key epoch {}, not {epoch}", header.epoch);
        return Err(malformed(py, &text));
    }
    let secret = secret(py, key, cluster, epoch, cipher)?;
    let bytes = &mut datagram.to_vec();
    let body = with_keys(secret, header.sid, |keyring, key| {
        keyring.open(key, &header, receiver, bytes)
    });
    let body = body.map_err(|error| misuse(py, &error))?;
    let body = body.ok_or_else(|| {
        malformed(
            py,
            "authentication failed: forged, or sealed for another member",
        )
    })?;
    let is = |kind: Kind| header.kind == kind || header.kind == kind.to_plain();
    let name = if is(Kind::Hello) {
        intern!(py, "hello")
    } else if is(Kind::HelloReply) {
        intern!(py, "hello_reply")
    } else {
        intern!(py, "sealed")
    };
    let body = PyBytes::new(py, body);
    (name, header.epoch, header.sid, header.counter, body).into_pyobject(py)
}

fn secret<'a>(
    py: Python<'_>,
    key: Option<&'a [u8]>,
    cluster: &'a str,
    epoch: u8,
    cipher: &str,
) -> PyResult<Secret<'a>> {
    let cipher = match cipher {
        "chacha20-poly1305" => Cipher::ChaCha20Poly1305,
        "aes-256-gcm" => Cipher::Aes256Gcm,
        _ if key.is_none() => Cipher::default(),
        _ => {
            let text = "cipher must be chacha20-poly1305 or aes-256-gcm";
            return Err(errors::configuration(py, text));
        }
    };
    Ok(Secret {
        key,
        cluster,
        epoch,
        cipher,
    })
}
