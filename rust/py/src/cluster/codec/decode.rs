//! Decodes a datagram's body into message objects.

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::{PyList, PyTuple};
use ztransport_gossip::wire::{self, Message, Messages};

use super::classes::{self, Alive};
use super::malformed;
use crate::cluster::state_name;

/// Decode a gossip body into messages, skipping unknown types.
///
/// ``summary`` is the class of the members of `Summaries`.
#[pyfunction]
pub(crate) fn gossip_decode<'py>(
    body: &[u8],
    summary: &Bound<'py, PyAny>,
) -> PyResult<Bound<'py, PyList>> {
    let py = summary.py();
    let found = PyList::empty(py);
    for message in Messages::new(body) {
        let message = message.map_err(|error| malformed(py, error.0))?;
        found.append(object(&message, summary)?)?;
    }
    Ok(found)
}

#[rustfmt::skip]
fn object<'py>(message: &Message<'_>, summary: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    let py = summary.py();
    macro_rules! new {
        ($class:ident: $($field:ident),*) => {
            classes::$class { $($field: $field.into_py_any(py)?),* }.into_bound_py_any(py)
        };
    }
    match *message {
        Message::Ping { seq, digest } => new!(Ping: seq, digest),
        Message::Ack { seq, digest } => new!(Ack: seq, digest),
        Message::PingReq { seq, target } => new!(PingRequest: seq, target),
        Message::Nack { seq } => new!(Nack: seq),
        Message::Alive(ref description) => Alive::decoded(py, description)?.into_bound_py_any(py),
        Message::Suspect { sid, incarnation, accuser, health } => {
            new!(Suspect: sid, incarnation, accuser, health)
        }
        Message::Dead { sid, incarnation, reporter } => new!(Dead: sid, incarnation, reporter),
        Message::Left { sid, incarnation } => new!(Left: sid, incarnation),
        Message::Refute { sid, incarnation, version } => new!(Refute: sid, incarnation, version),
        Message::Digest { half, buckets } => new!(Digest: half, buckets),
        Message::Part { last, more } => new!(Part: last, more),
        Message::Summaries(summaries) => {
            let members = members(summaries, summary)?;
            new!(Summaries: members)
        }
        Message::Want(bytes) => {
            let sids = PyTuple::new(py, bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes))?;
            new!(Want: sids)
        }
        Message::Hello { generation, name } => new!(Hello: generation, name),
        Message::HelloReply { echo, status, generation } => {
            new!(HelloReply: echo, status, generation)
        }
    }
}

fn members<'py>(
    summaries: wire::Summaries<'_>,
    class: &Bound<'py, PyAny>,
) -> PyResult<Bound<'py, PyTuple>> {
    let py = class.py();
    // The members are built with `tuple.__new__`, because a named tuple's own `__new__` is slower
    // Python code that makes the same call.
    let new = py.get_type::<PyTuple>().getattr("__new__")?;
    let members = summaries.map(|member| {
        let fields = (
            member.sid,
            state_name(member.state),
            member.incarnation,
            member.version,
        );
        new.call1((class, fields))
    });
    PyTuple::new(py, members.collect::<PyResult<Vec<_>>>()?)
}
