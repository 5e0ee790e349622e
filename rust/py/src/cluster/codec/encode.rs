//! Encodes message objects as a datagram's body.

use std::fmt::Display;
use std::net::SocketAddr;

use pyo3::prelude::*;
use pyo3::pybacked::{PyBackedBytes, PyBackedStr};
use pyo3::types::{PyBytes, PyDict, PyMappingProxy, PyString};
use ztransport_gossip::Misuse;
use ztransport_gossip::limits::{BUCKETS, DATAGRAM_BYTES_CEILING, ENVELOPE_BYTES, NAME_BYTES_MAX};
use ztransport_gossip::wire::{
    Address, Description, Message, Properties, State, Summaries, Summary, validate,
};

use super::classes::{self, Alive, Details, validated};
use crate::cluster::{misuse, state_name};
use crate::errors;

const STATES: [State; 4] = [State::Alive, State::Suspect, State::Dead, State::Left];

/// A body's initial capacity, which is the largest that the allocator serves from its thread's cache.
const BODY_BYTES_FIRST: usize = 1_024;

/// Encode gossip messages as a datagram body. A body that would not decode again is refused.
///
/// ``convert`` turns unusual properties into a mapping of strings to bytes, or raises.
#[pyfunction]
pub(crate) fn gossip_encode<'py>(
    messages: &Bound<'py, PyAny>,
    convert: &Bound<'py, PyAny>,
) -> PyResult<Bound<'py, PyBytes>> {
    let py = messages.py();
    let mut out = Vec::with_capacity(BODY_BYTES_FIRST);
    let mut properties = PropertiesEncoder::new(convert);
    for message in messages.try_iter()? {
        put(&message?, &mut properties, &mut out)?;
    }
    let bytes_max = DATAGRAM_BYTES_CEILING - ENVELOPE_BYTES;
    if out.len() > bytes_max {
        let text = format!(
            "a body must have at most {bytes_max} bytes, not {}",
            out.len()
        );
        return Err(errors::error(py, "LimitExceeded", &text, None));
    }
    debug_assert_eq!(validate(&out), Ok(()));
    Ok(PyBytes::new(py, &out))
}

/// Extracts a field of a message. An error names the field.
macro_rules! field {
    ($py:ident, $class:ident, $message:ident.$field:ident) => {
        $message.$field.extract($py).map_err(|error| {
            let name = concat!(stringify!($class), ".", stringify!($field));
            invalid($py, name, &PyErr::from(error).value($py))
        })?
    };
}

#[cold]
fn invalid(py: Python<'_>, field: &str, cause: &dyn Display) -> PyErr {
    errors::configuration(py, &format!("{field} is not valid: {cause}"))
}

fn put(
    given: &Bound<'_, PyAny>,
    properties: &mut PropertiesEncoder<'_, '_>,
    out: &mut Vec<u8>,
) -> PyResult<()> {
    let py = given.py();
    if let Ok(alive) = given.cast_exact::<Alive>() {
        return put_alive(py, alive.get(), properties, out);
    }
    macro_rules! put_numbers {
        ($($class:ident as $variant:ident { $($field:ident),* })*) => {$(
            if let Ok(message) = given.cast_exact::<classes::$class>() {
                let message = message.get();
                let message = Message::$variant { $($field: field!(py, $class, message.$field)),* };
                return put_checked(py, &message, out);
            }
        )*};
    }
    put_numbers! {
        Suspect as Suspect { sid, incarnation, accuser, health }
        Ping as Ping { seq, digest }
        Ack as Ack { seq, digest }
        Dead as Dead { sid, incarnation, reporter }
        Left as Left { sid, incarnation }
        Refute as Refute { sid, incarnation, version }
        PingRequest as PingReq { seq, target }
        Nack as Nack { seq }
        Part as Part { last, more }
        HelloReply as HelloReply { echo, status, generation }
    }
    put_rare(given, out)
}

#[inline(always)]
fn put_checked(py: Python<'_>, message: &Message<'_>, out: &mut Vec<u8>) -> PyResult<()> {
    (message.check_numbers()).map_err(|error| errors::configuration(py, error.0))?;
    message.encode(out);
    Ok(())
}

fn put_rare(given: &Bound<'_, PyAny>, out: &mut Vec<u8>) -> PyResult<()> {
    let py = given.py();
    if let Ok(digest) = given.cast_exact::<classes::Digest>().map(Bound::get) {
        let half = field!(py, Digest, digest.half);
        let buckets: PyBackedBytes = field!(py, Digest, digest.buckets);
        let buckets: &[u8; BUCKETS * 4] = (&*buckets)
            .try_into()
            .map_err(|_| errors::configuration(py, "a digest must have 1,024 bytes"))?;
        put_checked(py, &Message::Digest { half, buckets }, out)?;
    } else if let Ok(summaries) = given.cast_exact::<classes::Summaries>().map(Bound::get) {
        put_summaries(py, field!(py, Summaries, summaries.members), out)?;
    } else if let Ok(want) = given.cast_exact::<classes::Want>().map(Bound::get) {
        let sids: Vec<u64> = field!(py, Want, want.sids);
        let bytes: Vec<u8> = sids.iter().flat_map(|sid| sid.to_le_bytes()).collect();
        Message::Want(&bytes).encode(out);
    } else if let Ok(hello) = given.cast_exact::<classes::Hello>().map(Bound::get) {
        let generation = field!(py, Hello, hello.generation);
        let name = checked_name(py, field!(py, Hello, hello.name))?;
        Message::Hello { generation, name }.encode(out);
    } else {
        let class = given.get_type().name()?;
        let text = format!("a body must hold messages such as Ping or Alive, not {class}");
        return Err(errors::configuration(py, &text));
    }
    Ok(())
}

fn put_summaries(
    py: Python<'_>,
    members: Vec<(u64, PyBackedStr, u32, u32)>,
    out: &mut Vec<u8>,
) -> PyResult<()> {
    let mut bytes = Vec::new();
    for (sid, name, incarnation, version) in members {
        let state = STATES.into_iter().find(|state| name == state_name(*state));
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

fn put_alive(
    py: Python<'_>,
    alive: &Alive,
    encoder: &mut PropertiesEncoder<'_, '_>,
    out: &mut Vec<u8>,
) -> PyResult<()> {
    let (address, properties) = match &alive.details {
        Details::Given {
            address,
            properties,
        } => (
            parsed_address(address.bind(py))?,
            encoder.encode(properties.bind(py))?,
        ),
        Details::Decoded {
            address,
            properties,
            ..
        } => (*address, validated(py, properties)?),
    };
    let description = Description {
        sid: field!(py, Alive, alive.sid),
        generation: field!(py, Alive, alive.generation),
        incarnation: field!(py, Alive, alive.incarnation),
        version: field!(py, Alive, alive.version),
        reach: field!(py, Alive, alive.reach),
        installed: field!(py, Alive, alive.installed),
        ready: field!(py, Alive, alive.ready),
        address,
        name: checked_name(py, field!(py, Alive, alive.name))?,
        properties,
        fingerprint: None,
    };
    put_checked(py, &Message::Alive(description), out)
}

fn parsed_address(given: &Bound<'_, PyAny>) -> PyResult<Address> {
    match given.extract::<&str>().map(str::parse) {
        Ok(Ok(SocketAddr::V4(v4))) => Ok(Address::v4(v4.ip().octets(), v4.port())),
        Ok(Ok(SocketAddr::V6(v6))) => Ok(Address::v6(v6.ip().octets(), v6.port())),
        _ => Err(errors::configuration(
            given.py(),
            "an address must be an IP address and a port",
        )),
    }
}

fn checked_name<'a>(py: Python<'_>, name: &'a str) -> PyResult<&'a str> {
    let length = name.len();
    if (1..=NAME_BYTES_MAX).contains(&length) {
        return Ok(name);
    }
    Err(misuse(py, &Misuse::NameLength(length)))
}

/// Encodes the properties of a body's members, with the same buffers for all.
struct PropertiesEncoder<'a, 'py> {
    convert: &'a Bound<'py, PyAny>,
    pairs: Vec<(PyBackedStr, PyBackedBytes)>,
    encoded: Vec<u8>,
}

impl<'a, 'py> PropertiesEncoder<'a, 'py> {
    const fn new(convert: &'a Bound<'py, PyAny>) -> Self {
        Self {
            convert,
            pairs: Vec::new(),
            encoded: Vec::new(),
        }
    }

    fn encode(&mut self, given: &Bound<'_, PyAny>) -> PyResult<Properties<'_>> {
        let py = self.convert.py();
        if self.collect(given).is_none() {
            let converted = self.convert.call1((given,))?;
            self.collect(&converted)
                .ok_or_else(|| invalid(py, "Alive.properties", &"UTF-8 cannot hold a key"))?;
        }
        Properties::encode_into(&mut self.pairs, &mut self.encoded)
            .map_err(|error| misuse(py, &error))
    }

    /// Reads the pairs of a `dict`, or a read-only view of one, whose values are bytes or strings.
    /// Returns `None` for anything else.
    fn collect(&mut self, given: &Bound<'_, PyAny>) -> Option<()> {
        let dict = match given.is_exact_instance_of::<PyMappingProxy>() {
            true => &given.call_method0(pyo3::intern!(given.py(), "copy")).ok()?,
            false => given,
        };
        self.pairs.clear();
        for (key, value) in dict.cast_exact::<PyDict>().ok()? {
            let key = key.cast_into::<PyString>().ok()?.try_into().ok()?;
            let value = match value.cast_into::<PyBytes>() {
                Ok(bytes) => bytes,
                Err(other) => other
                    .into_inner()
                    .cast::<PyString>()
                    .ok()?
                    .encode_utf8()
                    .ok()?,
            };
            self.pairs.push((key, value.into()));
        }
        Some(())
    }
}
