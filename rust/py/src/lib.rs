//! The Python binding of ztransport: what must touch both worlds and no protocol rule.
//!
//! The module only lists what it exports. Conversions stand in `convert` and `errors`, waking a
//! host loop in `hooks` and `waiters`, the engine of one loop in `core`, and what a turn does with
//! what arrived in `dispatch`.

mod built;
mod cluster;
mod convert;
mod dispatch;
mod errors;
mod handlers;
mod limits;
mod material;
mod node;
mod peer;
mod routing;
mod runtime;
mod statistics;
mod stream;

/// The extension module.
#[pyo3::pymodule(gil_used = false)]
mod _ztransport {
    #[pymodule_export]
    use crate::built::built_with;
    #[pymodule_export]
    use crate::cluster::Membership;
    #[pymodule_export]
    use crate::cluster::codec::gossip_decode;
    #[pymodule_export]
    use crate::cluster::codec::gossip_encode;
    #[pymodule_export]
    use crate::cluster::envelope::gossip_open;
    #[pymodule_export]
    use crate::cluster::envelope::gossip_seal;
    #[pymodule_export]
    use crate::cluster::zeebe_members::ZeebeMembers;
    #[pymodule_export]
    use crate::cluster::zeebe_members::decode_broker_info;
    #[pymodule_export]
    use crate::errors::grpc_status;
    #[pymodule_export]
    use crate::handlers::inbox::Inbox;
    #[pymodule_export]
    use crate::handlers::message::Message;
    #[pymodule_export]
    use crate::handlers::message::Reply;
    #[pymodule_export]
    use crate::handlers::workers::Worker;
    #[pymodule_export]
    use crate::limits::limit_defaults;
    #[pymodule_export]
    use crate::material::Material;
    #[pymodule_export]
    use crate::node::NodeCore;
    #[pymodule_export]
    use crate::peer::link::Link;
    #[pymodule_export]
    use crate::peer::link::Seed;
    #[pymodule_export]
    use crate::peer::ticket::Ticket;
    #[pymodule_export]
    use crate::runtime::bell::Bell;
    #[pymodule_export]
    use crate::runtime::core::Engine;
    #[pymodule_export]
    use crate::runtime::hooks::Host;
    #[pymodule_export]
    use crate::runtime::waiters::Waiter;
    #[pymodule_export]
    use crate::stream::StreamCore;
}
