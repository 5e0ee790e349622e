//! Native code for the edge's audit log: the JSON of a line, and the Merkle tree over lines.
//!
//! Each audited call writes two lines, and in Python these steps took a third of the edge's CPU
//! time. `ztransport.edge.audit` decides which lines are written and when.

pub(crate) mod fields;
pub(crate) mod line;
pub(crate) mod tree;
