//! Converts the engine's failures and the faults of peers to Python exceptions.
//!
//! The exception classes are defined in `ztransport._errors`. This module chooses among them.

use pyo3::call::PyCallArgs;
use pyo3::exceptions::PyTimeoutError;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyList, PyModule, PyType};
use ztransport_engine::{Failure, FailureKind, Refusal};
use ztransport_proto::fault::{Defect, FaultCode, Retry};
use ztransport_tls::ErrorKind;

use crate::unlocked::unlocked;

const MODULE: &str = "ztransport._errors";

static CLASSES: PyOnceLock<Py<PyModule>> = PyOnceLock::new();

/// Returns an exception class of `ztransport._errors` by name.
pub(crate) fn class<'py>(py: Python<'py>, name: &str) -> PyResult<Bound<'py, PyAny>> {
    let module = CLASSES.get_or_try_init(py, || py.import(MODULE).map(Bound::unbind))?;
    module.bind(py).getattr(name)
}

/// Returns the base class `Error`, which every exception of a handler is checked against.
fn base_class(py: Python<'_>) -> PyResult<&Bound<'_, PyType>> {
    static CLASS: PyOnceLock<Py<PyType>> = PyOnceLock::new();
    CLASS.import(py, MODULE, "Error")
}

/// Creates an exception of the named class. `retry` says whether the failed call is safe to retry;
/// with `None`, the class's default applies.
pub(crate) fn error(py: Python<'_>, name: &str, text: &str, retry: Option<Retry>) -> PyErr {
    create(py, name, (text, retry.map(retry_name)))
}

/// Creates an exception, and marks it as raised by the library rather than by the application. Its
/// constructor cannot detect that, because it sees only the calling Python frame.
fn create<'py>(py: Python<'py>, name: &str, arguments: impl PyCallArgs<'py>) -> PyErr {
    let made = unlocked(py, || class(py, name)?.call1(arguments));
    let marked = made.and_then(|made| {
        made.setattr(intern!(made.py(), "_is_deliberate"), false)?;
        Ok(made)
    });
    marked.map_or_else(|error| error, PyErr::from_value)
}

pub(crate) fn configuration(py: Python<'_>, text: &str) -> PyErr {
    error(py, "ConfigurationError", text, None)
}

pub(crate) fn closed(py: Python<'_>, what: &str) -> PyErr {
    error(py, "Closed", &format!("this side closed the {what}"), None)
}

/// Returns the error of a wait whose engine has closed. A retry is not known to be safe, because
/// the request may have run.
pub(crate) fn closed_while_waiting(py: Python<'_>) -> PyErr {
    let text = "this side closed the node";
    error(py, "Closed", text, Some(Retry::Unknown))
}

/// Returns the `WouldBlock` error for a send that cannot proceed. Its text blames missing
/// flow-control credit if the peer is connected (`is_up`), and otherwise the missing connection.
pub(crate) fn would_block(py: Python<'_>, is_up: bool) -> PyErr {
    let text = match is_up {
        true => "no flow-control credit now: use `await send()` to wait for it",
        false => "there is no connection now: use `await send()` to wait for it",
    };
    error(py, "WouldBlock", text, None)
}

/// Sets an exception's `remedy`, the advice that follows its message.
fn with_remedy(py: Python<'_>, made: PyErr, remedy: &str) -> PyErr {
    match made.value(py).setattr(intern!(py, "remedy"), remedy) {
        Ok(()) => made,
        Err(error) => error,
    }
}

/// Creates a `LimitExceeded` with the name of its limit, by which a group decides on a retry.
pub(crate) fn limit_exceeded(py: Python<'_>, limit: &str, text: &str) -> PyErr {
    let made = error(py, "LimitExceeded", text, None);
    let named = made.value(py).setattr(intern!(py, "_limit"), limit);
    named.err().unwrap_or(made)
}

/// Converts the failure of a connection, a listener or a call to an exception.
pub(crate) fn failure(py: Python<'_>, failure: &Failure, retry: Option<Retry>) -> PyErr {
    let class = match (failure_class(failure.kind()), failure.errno()) {
        ("ConfigurationError", Some(_)) => "ListenFailed",
        (class, _) => class,
    };
    let made = error(py, class, &failure.to_string(), retry);
    match explain(&made, py, failure) {
        Ok(()) => made,
        Err(error) => error,
    }
}

/// Copies a failure's peer, cause, errno and remedy to the attributes of its exception.
fn explain(made: &PyErr, py: Python<'_>, failure: &Failure) -> PyResult<()> {
    let value = made.value(py);
    value.setattr(intern!(py, "peer"), failure.peer())?;
    value.setattr(intern!(py, "cause"), failure.cause())?;
    if let Some(errno) = failure.errno() {
        value.setattr(intern!(py, "errno"), errno)?;
    }
    if let FailureKind::Limit(name) = failure.kind() {
        value.setattr(intern!(py, "_limit"), name)?;
    }
    let remedy = match failure.kind() {
        FailureKind::DeadlineExceeded => WAIT_LONGER.to_owned(),
        FailureKind::Limit(HEADER_LIMIT) => SEND_LESS_METADATA.to_owned(),
        FailureKind::Limit(
            name @ ("message_bytes_max" | "metadata_bytes_max" | "subjects_max"),
        ) => limit_remedy(name),
        _ => failure.remedy().to_owned(),
    };
    value.setattr(intern!(py, "remedy"), remedy)
}

const WAIT_LONGER: &str = "give it a longer timeout if the peer only needs more time";

const EXTEND_SCOPE: &str = "it had the deadline of a Trio cancel scope: extend that before the \
    request begins, because later changes do not reach it";

/// Corrects the remedy of the timeouts in the outcome of a request or batch that had the deadline
/// of a Trio cancel scope. A longer `timeout` would not help those.
pub(crate) fn blame_cancel_scope(py: Python<'_>, outcome: &PyResult<Py<PyAny>>) {
    let correct = |result: &Bound<'_, PyAny>| {
        let advises_waiting = || result.getattr(intern!(py, "remedy"))?.eq(WAIT_LONGER);
        if result.is_instance_of::<PyTimeoutError>() && advises_waiting().unwrap_or(false) {
            // The waiting task must be resumed even if this fails.
            result.setattr(intern!(py, "remedy"), EXTEND_SCOPE).ok();
        }
    };
    match outcome {
        Err(error) => correct(error.value(py)),
        Ok(value) => {
            let results = value.bind(py).cast::<PyList>().into_iter().flatten();
            results.for_each(|result| correct(&result));
        }
    }
}

const CALL_LESS: &str = "make fewer calls at once, or retry after a pause";

/// The HTTP/2 setting by which a gRPC server limits the headers of a call.
const HEADER_LIMIT: &str = "SETTINGS_MAX_HEADER_LIST_SIZE";
const SEND_LESS_METADATA: &str = "send less metadata, or raise the server's limit";

/// Returns the remedy for exceeding one of the peer's `Limits`.
fn limit_remedy(limit: &str) -> String {
    format!("use less, or raise Limits.{limit} there")
}

fn failure_class(kind: &FailureKind) -> &'static str {
    match kind {
        FailureKind::AddressInUse | FailureKind::Configuration => "ConfigurationError",
        FailureKind::Closed => "Closed",
        FailureKind::ConnectFailed => "ConnectFailed",
        FailureKind::ConnectionLost
        | FailureKind::MessageStalled(_)
        | FailureKind::PeerSilent
        | FailureKind::SlowConsumer => "ConnectionLost",
        FailureKind::DeadlineExceeded => "DeadlineExceeded",
        FailureKind::HandshakeTimeout => "HandshakeTimeout",
        FailureKind::Limit(_) => "LimitExceeded",
        FailureKind::Protocol(_) => "ProtocolError",
        FailureKind::ShuttingDown => "ShuttingDown",
        FailureKind::Tls(kind) => tls_class(kind),
        FailureKind::TlsPeer => "TLSPeer",
        FailureKind::Unsupported => "NotSupported",
        FailureKind::WrongCluster => "WrongCluster",
        _ => "Error",
    }
}

#[deny(clippy::wildcard_enum_match_arm)]
fn tls_class(kind: &ErrorKind) -> &'static str {
    match kind {
        ErrorKind::UntrustedIssuer => "UntrustedIssuer",
        ErrorKind::CertificateExpired => "CertificateExpired",
        ErrorKind::CertificateNotYetValid => "CertificateNotYetValid",
        ErrorKind::NameMismatch => "NameMismatch",
        ErrorKind::CertificateRevoked => "CertificateRevoked",
        ErrorKind::WrongKeyUsage => "WrongKeyUsage",
        ErrorKind::CertificateVersion => "CertificateVersion",
        ErrorKind::IdentityNotAllowed => "IdentityNotAllowed",
        ErrorKind::ClientCertificateRequired => "ClientCertificateRequired",
        ErrorKind::PlaintextPeer => "PlaintextPeer",
        ErrorKind::TLSPeer => "TLSPeer",
        ErrorKind::ProtocolVersionRefused => "ProtocolVersionRefused",
        ErrorKind::ALPNRefused => "ALPNRefused",
        ErrorKind::HandshakeTimeout => "HandshakeTimeout",
        ErrorKind::Truncated => "ConnectionLost",
        ErrorKind::Configuration { .. } => "ConfigurationError",
        ErrorKind::NothingShared
        | ErrorKind::BadCertificate
        | ErrorKind::PeerAlert(_)
        | ErrorKind::Protocol
        | ErrorKind::EarlyBytesExceeded
        | ErrorKind::Closed => "TLSError",
    }
}

pub(crate) fn tls(py: Python<'_>, failure: &ztransport_tls::Error) -> PyErr {
    error(py, tls_class(failure.kind()), &failure.to_string(), None)
}

/// Converts the engine's refusal of a command to an exception.
pub(crate) fn refusal(py: Python<'_>, refusal: &Refusal) -> PyErr {
    let not_started = Some(Retry::NotStarted);
    match refusal {
        Refusal::WouldBlock => would_block(py, true),
        Refusal::NoPeer => error(py, "ConnectionLost", "the peer is gone", not_started),
        Refusal::Unknown => error(py, "ConnectionLost", "the other side has gone", not_started),
        Refusal::Oversize { limit } => {
            let text = format!(
                "the message is larger than the {limit} bytes that its receiver takes: raise \
                 Limits.message_bytes_max there (gRPC clients: grpc_response_bytes_max here; gRPC \
                 servers: message_bytes_max here; Zeebe's protocol: zeebe_message_bytes_max of both)"
            );
            limit_exceeded(py, "message_bytes_max", &text)
        }
        // The peer's queue of pending calls empties over time, so a retry can succeed, and the
        // error is `Overloaded`. Any other limit would refuse the same call again.
        Refusal::Limit(name @ ("pending_calls_max" | "pending_bytes_max")) => {
            // `ENGINE_QUEUE_FULL` in `_broker/refusals.py` matches this text.
            let text = format!("too much is queued for the peer: the limit {name} is reached");
            with_remedy(py, error(py, "Overloaded", &text, None), CALL_LESS)
        }
        Refusal::Limit(HEADER_LIMIT) => {
            let text = format!("the call's metadata exceeds the server's {HEADER_LIMIT}");
            with_remedy(
                py,
                limit_exceeded(py, HEADER_LIMIT, &text),
                SEND_LESS_METADATA,
            )
        }
        Refusal::Limit(name) => {
            let text = format!("the peer's limit {name} is reached");
            with_remedy(py, limit_exceeded(py, name, &text), &limit_remedy(name))
        }
        Refusal::Draining => error(
            py,
            "ShuttingDown",
            "the peer is shutting down or its connection is ending, so it accepts no new calls",
            None,
        ),
        Refusal::NodeDraining => error(py, "ShuttingDown", "this node is draining", None),
        Refusal::Unsupported(text) => error(py, "NotSupported", text, None),
        other => error(py, "Error", &format!("refused: {other:?}"), not_started),
    }
}

/// Converts a fault (an error reply) from a peer to an exception.
pub(crate) fn fault(py: Python<'_>, code: FaultCode, retry: Retry, text: &str) -> PyErr {
    let name = match code {
        FaultCode::Rejected(wire) => return rejected(py, wire, retry, text),
        FaultCode::NoHandler => "NoHandler",
        FaultCode::NotAuthorized => "NotAuthorized",
        FaultCode::DeadlineExceeded => "DeadlineExceeded",
        FaultCode::Overloaded => "Overloaded",
        FaultCode::ShuttingDown => "ShuttingDown",
        FaultCode::Protocol | FaultCode::VersionRefused => "ProtocolError",
        FaultCode::WrongCluster => "WrongCluster",
        FaultCode::Limit => "LimitExceeded",
        FaultCode::Unavailable => "ConnectionLost",
        FaultCode::HandlerFailure
        | FaultCode::Cancelled
        | FaultCode::Aborted
        | FaultCode::Other(_) => "HandlerFailure",
    };
    with_remedy(py, error(py, name, text, Some(retry)), fault_remedy(code))
}

/// Sets an exception's `_defect`, by which groups and the edge recognise a gRPC response that was
/// an HTTP gateway error, or had the wrong number of replies.
pub(crate) fn with_defect(py: Python<'_>, made: PyErr, defect: Option<Defect>) -> PyErr {
    let name = match defect {
        None => return made,
        Some(Defect::BadGateway) => "bad_gateway",
        Some(Defect::ReplyCount) => "reply_count",
    };
    let marked = made.value(py).setattr(intern!(py, "_defect"), name);
    marked.err().unwrap_or(made)
}

fn fault_remedy(code: FaultCode) -> &'static str {
    match code {
        FaultCode::NoHandler => "correct the subject, or set a handler for it at the peer",
        FaultCode::DeadlineExceeded => WAIT_LONGER,
        FaultCode::HandlerFailure => "look for the reason in the peer's log",
        _ => "",
    }
}

fn rejected(py: Python<'_>, wire: u16, retry: Retry, text: &str) -> PyErr {
    let code = wire - FaultCode::REJECTED_MIN;
    create(py, "Rejected", (code, text, Some(retry_name(retry))))
}

pub(crate) fn expired(py: Python<'_>) -> PyErr {
    let text = "no answer before the deadline";
    fault(py, FaultCode::DeadlineExceeded, Retry::Unknown, text)
}

fn retry_name(retry: Retry) -> &'static str {
    match retry {
        Retry::NotStarted => "not_started",
        Retry::Unknown => "unknown",
        Retry::Failed => "failed",
    }
}

/// Whether an exception is an instance of `ztransport.Error`.
pub(crate) fn is_ours(error: &Bound<'_, PyAny>) -> PyResult<bool> {
    error.is_instance(base_class(error.py())?)
}
