//! The gossip message codec, exposed for `ztransport.gossip`.
//!
//! Python passes each message as a tuple of its type code and its fields, in the order of clause
//! G-12 in docs/protocol/gossip.md.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyBytes, PyList, PyTuple};
use ztransport_gossip::limits::{BUCKETS, DATAGRAM_BYTES_CEILING, ENVELOPE_BYTES, NAME_BYTES_MAX};
use ztransport_gossip::wire::{
    Address, Description, Message, Messages, Properties, State, Summaries, Summary, validate,
};

use crate::cluster::{encoded, misuse, properties_dict, state_name};
use crate::errors;

const STATES: [State; 4] = [State::Alive, State::Suspect, State::Dead, State::Left];

pub(crate) fn malformed(py: Python<'_>, text: &str) -> PyErr {
    errors::error(py, "ProtocolError", text, None)
}

/// Encode gossip messages, each a tuple of type code and fields, as a datagram body.
///
/// A body that would not decode again is refused.
#[pyfunction]
#[expect(clippy::needless_pass_by_value, reason = "extracted from Python")]
pub(crate) fn gossip_encode<'py>(
    py: Python<'py>,
    messages: Vec<Bound<'py, PyTuple>>,
) -> PyResult<Bound<'py, PyBytes>> {
    let mut out = Vec::new();
    for message in &messages {
        let put = put(message, &mut out);
        put.map_err(|error| as_configuration_error(py, error))?;
    }
    let bytes_max = DATAGRAM_BYTES_CEILING - ENVELOPE_BYTES;
    if out.len() > bytes_max {
        let text = format!(
            "a body must have at most {bytes_max} bytes, not {}",
            out.len()
        );
        return Err(errors::error(py, "LimitExceeded", &text, None));
    }
    validate(&out).map_err(|error| errors::configuration(py, error.0))?;
    Ok(PyBytes::new(py, &out))
}

/// Turns an error from encoding a message into a `ConfigurationError` with the same text, unless it
/// already is a `ztransport.Error`.
fn as_configuration_error(py: Python<'_>, error: PyErr) -> PyErr {
    match errors::is_ours(error.value(py)) {
        Ok(true) => error,
        _ => errors::configuration(py, &error.value(py).to_string()),
    }
}

/// Decode a gossip body into tuples of type code and fields, skipping unknown types.
#[pyfunction]
pub(crate) fn gossip_decode<'py>(py: Python<'py>, body: &[u8]) -> PyResult<Bound<'py, PyList>> {
    validate(body).map_err(|error| malformed(py, error.0))?;
    let found = PyList::empty(py);
    for message in Messages::new(body).flatten() {
        found.append(to_tuple(py, message)?)?;
    }
    Ok(found)
}

fn put(given: &Bound<'_, PyTuple>, out: &mut Vec<u8>) -> PyResult<()> {
    let code: u8 = given.get_item(0)?.extract()?;
    match code {
        1 | 2 => {
            let (_, seq, digest): (u8, u32, u64) = given.extract()?;
            match code {
                1 => Message::Ping { seq, digest }.encode(out),
                _ => Message::Ack { seq, digest }.encode(out),
            }
        }
        3 => {
            let (_, seq, target): (u8, u32, u64) = given.extract()?;
            Message::PingReq { seq, target }.encode(out);
        }
        4 => {
            let (_, seq): (u8, u32) = given.extract()?;
            Message::Nack { seq }.encode(out);
        }
        5 => put_alive(given, out)?,
        6 => {
            let (_, sid, incarnation, accuser, health): (u8, u64, u32, u64, u8) =
                given.extract()?;
            Message::Suspect {
                sid,
                incarnation,
                accuser,
                health,
            }
            .encode(out);
        }
        7 => {
            let (_, sid, incarnation, reporter): (u8, u64, u32, u64) = given.extract()?;
            Message::Dead {
                sid,
                incarnation,
                reporter,
            }
            .encode(out);
        }
        8 => {
            let (_, sid, incarnation): (u8, u64, u32) = given.extract()?;
            Message::Left { sid, incarnation }.encode(out);
        }
        9 => {
            let (_, sid, incarnation, version): (u8, u64, u32, u32) = given.extract()?;
            Message::Refute {
                sid,
                incarnation,
                version,
            }
            .encode(out);
        }
        _ => put_rare(code, given, out)?,
    }
    Ok(())
}

fn put_rare(code: u8, given: &Bound<'_, PyTuple>, out: &mut Vec<u8>) -> PyResult<()> {
    let py = given.py();
    match code {
        10 => {
            let (_, half, buckets): (u8, u8, PyBackedBytes) = given.extract()?;
            let buckets: &[u8; BUCKETS * 4] = (&*buckets)
                .try_into()
                .map_err(|_| errors::configuration(py, "a digest must have 1,024 bytes"))?;
            Message::Digest { half, buckets }.encode(out);
        }
        11 => {
            let (_, last, more): (u8, bool, bool) = given.extract()?;
            Message::Part { last, more }.encode(out);
        }
        12 => put_summaries(given, out)?,
        13 => {
            let (_, sids): (u8, Vec<u64>) = given.extract()?;
            let bytes: Vec<u8> = sids.iter().flat_map(|sid| sid.to_le_bytes()).collect();
            Message::Want(&bytes).encode(out);
        }
        14 => {
            let (_, generation, name): (u8, u64, String) = given.extract()?;
            let name = checked_name(py, &name)?;
            Message::Hello { generation, name }.encode(out);
        }
        15 => {
            let (_, echo, status, generation): (u8, u64, u8, u64) = given.extract()?;
            Message::HelloReply {
                echo,
                status,
                generation,
            }
            .encode(out);
        }
        _ => return Err(errors::configuration(py, "a message is of no known type")),
    }
    Ok(())
}

type AliveFields = (
    u8,
    u64,
    u64,
    u32,
    u32,
    u8,
    u8,
    u8,
    String,
    String,
    BTreeMap<String, PyBackedBytes>,
);

fn put_alive(given: &Bound<'_, PyTuple>, out: &mut Vec<u8>) -> PyResult<()> {
    let py = given.py();
    let fields: AliveFields = given.extract()?;
    let address: SocketAddr = fields
        .8
        .parse()
        .map_err(|_| errors::configuration(py, "an address must be an IP address and a port"))?;
    let properties = encoded(py, &fields.10)?;
    let properties =
        Properties::new(&properties).map_err(|error| errors::configuration(py, error.0))?;
    let description = Description {
        sid: fields.1,
        generation: fields.2,
        incarnation: fields.3,
        version: fields.4,
        reach: fields.5,
        installed: fields.6,
        ready: fields.7,
        address: wire_address(address),
        name: checked_name(py, &fields.9)?,
        properties,
        fingerprint: None,
    };
    Message::Alive(description).encode(out);
    Ok(())
}

fn wire_address(address: SocketAddr) -> Address {
    match address {
        SocketAddr::V4(v4) => Address::v4(v4.ip().octets(), v4.port()),
        SocketAddr::V6(v6) => Address::v6(v6.ip().octets(), v6.port()),
    }
}

fn checked_name<'a>(py: Python<'_>, name: &'a str) -> PyResult<&'a str> {
    let length = name.len();
    if (1..=NAME_BYTES_MAX).contains(&length) {
        return Ok(name);
    }
    Err(misuse(py, &ztransport_gossip::Misuse::NameLength(length)))
}

fn put_summaries(given: &Bound<'_, PyTuple>, out: &mut Vec<u8>) -> PyResult<()> {
    let py = given.py();
    let (_, fields): (u8, Vec<(u64, String, u32, u32)>) = given.extract()?;
    let mut bytes = Vec::new();
    for (sid, name, incarnation, version) in fields {
        let state = STATES.into_iter().find(|state| state_name(*state) == name);
        let state = state.ok_or_else(|| {
            errors::configuration(py, "a state must be alive, suspect, dead or left")
        })?;
        let summary = Summary {
            sid,
            state,
            incarnation,
            version,
        };
        Summaries::put(&mut bytes, &summary);
    }
    let summaries = Summaries::new(&bytes).map_err(|error| errors::configuration(py, error.0))?;
    Message::Summaries(summaries).encode(out);
    Ok(())
}

fn to_tuple<'py>(py: Python<'py>, message: Message<'_>) -> PyResult<Bound<'py, PyTuple>> {
    match message {
        Message::Ping { seq, digest } => (1, seq, digest).into_pyobject(py),
        Message::Ack { seq, digest } => (2, seq, digest).into_pyobject(py),
        Message::PingReq { seq, target } => (3, seq, target).into_pyobject(py),
        Message::Nack { seq } => (4, seq).into_pyobject(py),
        Message::Alive(description) => alive_to_tuple(py, &description),
        Message::Suspect {
            sid,
            incarnation,
            accuser,
            health,
        } => (6, sid, incarnation, accuser, health).into_pyobject(py),
        Message::Dead {
            sid,
            incarnation,
            reporter,
        } => (7, sid, incarnation, reporter).into_pyobject(py),
        Message::Left { sid, incarnation } => (8, sid, incarnation).into_pyobject(py),
        Message::Refute {
            sid,
            incarnation,
            version,
        } => (9, sid, incarnation, version).into_pyobject(py),
        rare => rare_to_tuple(py, rare),
    }
}

fn rare_to_tuple<'py>(py: Python<'py>, message: Message<'_>) -> PyResult<Bound<'py, PyTuple>> {
    match message {
        Message::Digest { half, buckets } => {
            (10, half, PyBytes::new(py, buckets)).into_pyobject(py)
        }
        Message::Part { last, more } => (11, last, more).into_pyobject(py),
        Message::Summaries(summaries) => {
            let fields =
                summaries.map(|one| (one.sid, state_name(one.state), one.incarnation, one.version));
            (12, PyTuple::new(py, fields.collect::<Vec<_>>())?).into_pyobject(py)
        }
        Message::Want(bytes) => {
            let sids = bytes.chunks_exact(8).map(|chunk| {
                chunk
                    .iter()
                    .rev()
                    .fold(0_u64, |word, byte| word << 8 | u64::from(*byte))
            });
            (13, PyTuple::new(py, sids.collect::<Vec<_>>())?).into_pyobject(py)
        }
        Message::Hello { generation, name } => (14, generation, name).into_pyobject(py),
        Message::HelloReply {
            echo,
            status,
            generation,
        } => (15, echo, status, generation).into_pyobject(py),
        _ => Ok(PyTuple::empty(py)),
    }
}

fn alive_to_tuple<'py>(
    py: Python<'py>,
    description: &Description<'_>,
) -> PyResult<Bound<'py, PyTuple>> {
    let fields = (
        5,
        description.sid,
        description.generation,
        description.incarnation,
        description.version,
        description.reach,
        description.installed,
        description.ready,
        description.address.to_string(),
        description.name,
        properties_dict(py, &description.properties)?,
    );
    fields.into_pyobject(py)
}
