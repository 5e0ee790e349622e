//! Converts between the engine's limit structs and the dictionary form of `ztransport.Limits`.

use pyo3::prelude::*;
use pyo3::types::PyDict;
use ztransport_engine::ConnectionLimits;
use ztransport_proto::limits::{Limits, TIMEOUT_MS_CEILING};

use crate::errors;

/// Generates two functions for the listed fields of a limits struct: `$read` copies all of them to
/// a dictionary, and `$write` sets one by name and returns whether the name is known.
macro_rules! fields {
    ($read:ident, $write:ident, $limits:ty, $($name:ident),+ $(,)?) => {
        fn $read(limits: &$limits, into: &Bound<'_, PyDict>) -> PyResult<()> {
            $(into.set_item(stringify!($name), limits.$name)?;)+
            Ok(())
        }

        fn $write(limits: &mut $limits, name: &str, value: &Bound<'_, PyAny>) -> PyResult<bool> {
            match name {
                $(stringify!($name) => limits.$name = value.extract()?,)+
                _ => return Ok(false),
            }
            Ok(true)
        }
    };
}

fields!(
    read_protocol,
    write_protocol,
    Limits,
    message_bytes_max,
    connection_bytes_max,
    handler_bytes_max,
    request_window_count,
    subjects_max,
    subject_window_count,
    streams_max,
    stream_window_count,
    metadata_bytes_max,
    hello_timeout_ms,
    ping_interval_ms,
    liveness_timeout_ms,
    zeebe_message_bytes_max,
    zeebe_heartbeat_interval_ms,
    output_bytes_high,
    output_bytes_low,
    assembly_grace_ms,
    assembly_bytes_per_second_min,
    overhead_burst,
    overhead_per_second,
    unknown_ids_max,
    grpc_stream_window_bytes,
    grpc_response_bytes_max,
    grpc_calls_max,
    grpc_ping_interval_ms,
    grpc_liveness_timeout_ms,
);

fields!(
    read_connection,
    write_connection,
    ConnectionLimits,
    handshake_timeout_ms,
    connect_timeout_ms,
    write_stall_ms,
    grpc_write_stall_ms,
    linger_ms,
    connection_age_max_ms,
    retire_timeout_ms,
    connections_max,
    handshakes_max,
    handshakes_per_source_max,
    pending_calls_max,
    pending_bytes_max,
    redial_base_ms,
    redial_cap_ms,
);

/// Return the default of every limit of a node, by name.
#[pyfunction]
pub(crate) fn limit_defaults(py: Python<'_>) -> PyResult<Bound<'_, PyDict>> {
    let defaults = PyDict::new(py);
    read_protocol(&Limits::default(), &defaults)?;
    read_connection(&ConnectionLimits::default(), &defaults)?;
    Ok(defaults)
}

/// Returns the default limits, overridden by the entries of `given`.
///
/// # Errors
/// `ConfigurationError` for an unknown name, or a value that is out of range.
pub(crate) fn from_dict(given: &Bound<'_, PyDict>) -> PyResult<(Limits, ConnectionLimits)> {
    let (mut protocol, mut connection) = (Limits::default(), ConnectionLimits::default());
    for (name, value) in given {
        let name: String = name.extract()?;
        let known = write_protocol(&mut protocol, &name, &value)
            .and_then(|known| Ok(known || write_connection(&mut connection, &name, &value)?));
        if !matches!(known, Ok(true)) {
            let text = format!("{name} cannot be {value}: see ztransport.Limits");
            return Err(errors::configuration(given.py(), &text));
        }
    }
    for (name, value) in [
        ("write_stall_ms", connection.write_stall_ms),
        ("grpc_write_stall_ms", connection.grpc_write_stall()),
        ("redial_base_ms", connection.redial_base_ms),
        ("redial_cap_ms", connection.redial_cap_ms),
    ] {
        if !(1..=TIMEOUT_MS_CEILING.into()).contains(&value) {
            let text = format!("{name} is {value}: choose 1 to {TIMEOUT_MS_CEILING}");
            return Err(errors::configuration(given.py(), &text));
        }
    }
    for (name, value) in [
        ("connect_timeout_ms", connection.connect_timeout_ms),
        ("handshake_timeout_ms", connection.handshake_timeout_ms),
    ] {
        if value == 0 {
            let text =
                format!("{name} is 0, so every connection would time out: choose at least 1");
            return Err(errors::configuration(given.py(), &text));
        }
    }
    Ok((protocol, connection))
}
