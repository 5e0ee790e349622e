//! The classes of gossip's messages, which Rust builds and reads without running Python code.
//!
//! They only store their fields: `ztransport._base.native_dataclass` makes them dataclasses. A field
//! holds any object, as that of a dataclass does, and is checked when the message is encoded.

use std::sync::OnceLock;

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyMappingProxy, PyString, PyType};
use pyo3::{IntoPyObjectExt, PyTraverseError, PyVisit};
use ztransport_gossip::wire::{Address, Description, Properties};

use crate::cluster::properties_dict;
use crate::errors;

// Like tuples, these immutable classes need no `__clear__`: every reference cycle through one also
// has a mutable object, at which the garbage collector breaks it.
macro_rules! classes {
    ($($name:ident { $($field:ident),* })*) => {
        $(
            #[pyclass(frozen, get_all, module = "ztransport.gossip")]
            pub(super) struct $name {
                $(pub(super) $field: Py<PyAny>),*
            }

            #[pymethods]
            impl $name {
                #[new]
                fn new($($field: Py<PyAny>),*) -> Self {
                    Self { $($field),* }
                }

                fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
                    $(visit.call(&self.$field)?;)*
                    Ok(())
                }
            }
        )*

        /// Return the native class of the gossip message with this name, if there is one.
        #[pyfunction]
        pub(crate) fn gossip_class<'py>(py: Python<'py>, name: &str) -> Option<Bound<'py, PyType>> {
            match name {
                $(stringify!($name) => Some(py.get_type::<$name>()),)*
                "Alive" => Some(py.get_type::<Alive>()),
                _ => None,
            }
        }
    };
}

classes! {
    Ping { seq, digest }
    Ack { seq, digest }
    PingRequest { seq, target }
    Nack { seq }
    Suspect { sid, incarnation, accuser, health }
    Dead { sid, incarnation, reporter }
    Left { sid, incarnation }
    Refute { sid, incarnation, version }
    Digest { half, buckets }
    Part { last, more }
    Summaries { members }
    Want { sids }
    Hello { generation, name }
    HelloReply { echo, status, generation }
}

#[pyclass(frozen, module = "ztransport.gossip")]
pub(super) struct Alive {
    #[pyo3(get)]
    pub(super) sid: Py<PyAny>,
    #[pyo3(get)]
    pub(super) generation: Py<PyAny>,
    #[pyo3(get)]
    pub(super) incarnation: Py<PyAny>,
    #[pyo3(get)]
    pub(super) version: Py<PyAny>,
    #[pyo3(get)]
    pub(super) reach: Py<PyAny>,
    #[pyo3(get)]
    pub(super) installed: Py<PyAny>,
    #[pyo3(get)]
    pub(super) ready: Py<PyAny>,
    #[pyo3(get)]
    pub(super) name: Py<PyAny>,
    pub(super) details: Details,
}

/// The address and the properties of an `Alive`.
pub(super) enum Details {
    /// The objects that the program passed.
    Given {
        address: Py<PyAny>,
        properties: Py<PyAny>,
    },
    /// The raw values of a decoded message. They become Python objects only on first use, because
    /// that costs more than all other fields, and a receiver ignores an `Alive` that it already
    /// knows.
    Decoded {
        address: Address,
        properties: Box<[u8]>,
        /// Caches `properties` as a read-only mapping. It holds only strings and bytes, so the
        /// garbage collector need not see it.
        mapping: OnceLock<Py<PyAny>>,
    },
}

#[pymethods]
impl Alive {
    #[new]
    #[pyo3(signature = (sid, generation, incarnation, version, reach, installed, ready, address, name, properties = empty_dict()))]
    #[expect(clippy::too_many_arguments, reason = "they are the message's fields")]
    fn new(
        sid: Py<PyAny>,
        generation: Py<PyAny>,
        incarnation: Py<PyAny>,
        version: Py<PyAny>,
        reach: Py<PyAny>,
        installed: Py<PyAny>,
        ready: Py<PyAny>,
        address: Py<PyAny>,
        name: Py<PyAny>,
        properties: Py<PyAny>,
    ) -> Self {
        Self {
            sid,
            generation,
            incarnation,
            version,
            reach,
            installed,
            ready,
            name,
            details: Details::Given {
                address,
                properties,
            },
        }
    }

    #[getter]
    fn address(&self, py: Python<'_>) -> Py<PyAny> {
        match &self.details {
            Details::Given { address, .. } => address.clone_ref(py),
            Details::Decoded { address, .. } => address_text(py, address).into_any().unbind(),
        }
    }

    #[getter]
    fn properties(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let (encoded, mapping) = match &self.details {
            Details::Given { properties, .. } => return Ok(properties.clone_ref(py)),
            Details::Decoded {
                properties,
                mapping,
                ..
            } => (properties, mapping),
        };
        if let Some(mapping) = mapping.get() {
            return Ok(mapping.clone_ref(py));
        }
        // The mapping is built before `get_or_init` locks, because an allocation can run
        // finalizers, which might read this attribute again.
        let pairs = properties_dict(py, &validated(py, encoded)?)?;
        let built = PyMappingProxy::new(py, pairs.as_mapping()).into_py_any(py)?;
        Ok(mapping.get_or_init(|| built).clone_ref(py))
    }

    #[expect(clippy::needless_pass_by_value, reason = "PyO3 prescribes it")]
    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        for field in [
            &self.sid,
            &self.generation,
            &self.incarnation,
            &self.version,
            &self.reach,
            &self.installed,
            &self.ready,
            &self.name,
        ] {
            visit.call(field)?;
        }
        if let Details::Given {
            address,
            properties,
        } = &self.details
        {
            visit.call(address)?;
            visit.call(properties)?;
        }
        Ok(())
    }
}

impl Alive {
    pub(super) fn decoded(py: Python<'_>, description: &Description<'_>) -> PyResult<Self> {
        Ok(Self {
            sid: description.sid.into_py_any(py)?,
            generation: description.generation.into_py_any(py)?,
            incarnation: description.incarnation.into_py_any(py)?,
            version: description.version.into_py_any(py)?,
            reach: description.reach.into_py_any(py)?,
            installed: description.installed.into_py_any(py)?,
            ready: description.ready.into_py_any(py)?,
            name: description.name.into_py_any(py)?,
            details: Details::Decoded {
                address: description.address,
                properties: description.properties.as_bytes().into(),
                mapping: OnceLock::new(),
            },
        })
    }
}

pub(super) fn validated<'a>(py: Python<'_>, properties: &'a [u8]) -> PyResult<Properties<'a>> {
    Properties::new(properties).map_err(|error| errors::configuration(py, error.0))
}

fn empty_dict() -> Py<PyAny> {
    Python::attach(|py| PyDict::new(py).into_any().unbind())
}

/// Returns the same text as `Display`, which takes three times as long for IPv4.
fn address_text<'py>(py: Python<'py>, address: &Address) -> Bound<'py, PyString> {
    let Some(octets) = address.v4_octets() else {
        return PyString::new(py, &address.to_string());
    };
    let mut text = String::with_capacity("255.255.255.255:65535".len());
    let mut digits = itoa::Buffer::new();
    for (octet, separator) in octets.into_iter().zip(['.', '.', '.', ':']) {
        text.push_str(digits.format(octet));
        text.push(separator);
    }
    text.push_str(digits.format(address.port()));
    PyString::new(py, &text)
}
