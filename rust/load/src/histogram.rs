//! Histograms of nanoseconds: their bounds, and the bytes they are stored as.
//!
//! The bytes are HdrHistogram's V2 encoding, compressed: what every HdrHistogram reads, and
//! `ztransport_bench.analysis.histograms` too.

use hdrhistogram::serialization::{Serializer, V2DeflateSerializer};

/// Counts of values in nanoseconds.
pub(crate) type Histogram = hdrhistogram::Histogram<u64>;

/// The least value told apart from 0, in nanoseconds.
pub(crate) const VALUE_NANOS_MIN: u64 = 1;
/// The greatest value, one hour in nanoseconds; what is greater counts as this.
pub(crate) const VALUE_NANOS_MAX: u64 = 3_600_000_000_000;
/// Significant decimal digits of a value.
pub(crate) const DIGITS: u8 = 3;

/// An empty histogram of the bounds above.
#[must_use]
pub(crate) fn empty() -> Histogram {
    Histogram::new_with_bounds(VALUE_NANOS_MIN, VALUE_NANOS_MAX, DIGITS)
        .expect("the bounds are constants that fit one another")
}

/// The bytes of a histogram.
///
/// # Errors
/// In words, if a count does not fit the encoding.
pub(crate) fn encode(histogram: &Histogram) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let written = V2DeflateSerializer::new().serialize(histogram, &mut bytes);
    written.map_err(|error| format!("the histogram cannot be encoded: {error}"))?;
    Ok(bytes)
}
