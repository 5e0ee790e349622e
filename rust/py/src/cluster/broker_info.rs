//! Decodes the description that a Zeebe broker advertises in its membership properties.

use std::collections::BTreeMap;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use ztransport_gossip::broker_info::{BrokerInfo, Health, Role};

/// Decode the ``brokerInfo`` property of a Zeebe member into its fields, by name.
///
/// Raises `ValueError` if it is malformed.
#[pyfunction]
pub(crate) fn decode_broker_info<'py>(
    py: Python<'py>,
    value: &[u8],
) -> PyResult<Bound<'py, PyDict>> {
    let info = BrokerInfo::decode(value);
    let info = info.map_err(|error| PyValueError::new_err(error.0))?;
    let roles: BTreeMap<i32, &str> = info.roles.into_iter().map(role).collect();
    let health: BTreeMap<i32, &str> = info.health.into_iter().map(health).collect();
    let fields = PyDict::new(py);
    fields.set_item("node_id", info.node_id)?;
    fields.set_item("partitions_count", info.partitions_count)?;
    fields.set_item("cluster_size", info.cluster_size)?;
    fields.set_item("replication_factor", info.replication_factor)?;
    fields.set_item("version", info.version)?;
    fields.set_item("addresses", info.addresses)?;
    fields.set_item("roles", roles)?;
    fields.set_item("terms", info.terms)?;
    fields.set_item("health", health)?;
    Ok(fields)
}

const fn role((partition, role): (i32, Role)) -> (i32, &'static str) {
    let name = match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Inactive => "inactive",
        Role::Unknown(_) => "unknown",
    };
    (partition, name)
}

const fn health((partition, health): (i32, Health)) -> (i32, &'static str) {
    let name = match health {
        Health::Healthy => "healthy",
        Health::Unhealthy => "unhealthy",
        Health::Dead => "dead",
        Health::Unknown(_) => "unknown",
    };
    (partition, name)
}
