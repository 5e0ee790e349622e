//! The state that a node's gRPC connections share: routes, policy and counters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use ztransport_proto::time::Time;

use crate::counters::{Counters, MethodCounters};
use crate::policy::Policy;

/// A handler's calling convention. The wire does not reveal it: a unary call looks like a stream
/// with one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The handler starts when the single request message has arrived.
    Unary,
    /// The handler starts when the request headers have arrived.
    Stream,
}

/// The methods that a handler serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pattern<'a> {
    /// Exactly this method.
    Exact(&'a str),
    /// Every method whose name starts with this prefix.
    Prefix(&'a str),
}

/// The result of looking up a call's method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Exact(Kind),
    Prefix(Kind),
    /// No handler matches, but one may be registered before the start-up grace period ends.
    Later,
    Unimplemented,
}

#[derive(Debug, Default)]
struct Routes {
    exact: BTreeMap<Box<str>, BTreeSet<Kind>>,
    prefixes: BTreeMap<Box<str>, BTreeSet<Kind>>,
    grace_until: Option<Time>,
}

/// The gRPC server of one node.
#[derive(Debug, Default)]
pub struct Server {
    routes: Mutex<Routes>,
    counters: Mutex<Counters>,
    policy: Mutex<Policy>,
}

impl Server {
    fn routes(&self) -> MutexGuard<'_, Routes> {
        self.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn counters(&self) -> MutexGuard<'_, Counters> {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn policy(&self) -> Policy {
        *self.policy.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the gRPC-specific settings for connections that are accepted from now on.
    pub fn set_policy(&self, policy: Policy) {
        *self.policy.lock().unwrap_or_else(PoisonError::into_inner) = policy;
    }

    /// Registers a handler of this `kind` for the methods that match `pattern`, or unregisters it
    /// if `exists` is `false`.
    pub fn set_handler(&self, pattern: Pattern<'_>, kind: Kind, exists: bool) {
        let routes = &mut *self.routes();
        let (table, name) = match pattern {
            Pattern::Exact(name) => (&mut routes.exact, name),
            Pattern::Prefix(name) => (&mut routes.prefixes, name),
        };
        let kinds = table.entry(name.into()).or_default();
        if exists {
            kinds.insert(kind);
        } else {
            kinds.remove(&kind);
            if kinds.is_empty() {
                table.remove(name);
            }
        }
    }

    /// Sets the end of the start-up grace period, until which calls of unknown methods wait for a
    /// handler.
    pub fn set_grace(&self, until: Time) {
        self.routes().grace_until = Some(until);
    }

    /// A snapshot of the call counters, by method.
    #[must_use]
    pub fn statistics(&self) -> BTreeMap<Box<str>, MethodCounters> {
        self.counters().methods.clone()
    }

    /// Lets `method` have counters of its own. After the first call, a method that matches only a
    /// prefix handler needs this, so that a proxy counts by name only what it has authorized.
    pub fn allow_label(&self, method: &str) {
        self.counters().allow(method);
    }

    /// Looks up `method`. An exact name takes precedence over prefixes, a longer prefix over a
    /// shorter one, and then a stream handler over a unary one.
    pub(crate) fn route(&self, method: &str, now: Time) -> Route {
        let routes = self.routes();
        if let Some(kind) = routes.exact.get(method).and_then(BTreeSet::last) {
            return Route::Exact(*kind);
        }
        let mut prefixes = routes.prefixes.iter().rev();
        let longest = prefixes.find(|(prefix, _)| method.starts_with(&***prefix));
        match longest.and_then(|(_, kinds)| kinds.last()) {
            Some(kind) => Route::Prefix(*kind),
            None if Some(now) < routes.grace_until => Route::Later,
            None => Route::Unimplemented,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routing_selects_the_most_specific_handler() {
        let server = Server::default();
        let route = |method| server.route(method, Time::ZERO);
        server.set_handler(Pattern::Prefix(""), Kind::Stream, true);
        server.set_handler(Pattern::Prefix("a/"), Kind::Unary, true);
        server.set_handler(Pattern::Exact("a/b"), Kind::Unary, true);
        server.set_handler(Pattern::Exact("a/b"), Kind::Stream, true);
        assert_eq!(route("a/b"), Route::Exact(Kind::Stream));
        assert_eq!(route("a/c"), Route::Prefix(Kind::Unary));
        assert_eq!(route("b/c"), Route::Prefix(Kind::Stream));
        server.set_handler(Pattern::Exact("a/b"), Kind::Stream, false);
        server.set_handler(Pattern::Prefix(""), Kind::Stream, false);
        assert_eq!(route("a/b"), Route::Exact(Kind::Unary));
        assert_eq!(route("b/c"), Route::Unimplemented);
    }
}
