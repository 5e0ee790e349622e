//! Latency histograms and their serialization.
//!
//! The format is HdrHistogram's compressed V2 encoding, which every HdrHistogram library and
//! `ztransport_bench.record.histograms` can read.

use hdrhistogram::serialization::{Serializer, V2DeflateSerializer};

/// A histogram of durations in nanoseconds.
pub(crate) type Histogram = hdrhistogram::Histogram<u64>;

/// The histogram's resolution: the lowest value distinguished from 0.
pub(crate) const VALUE_NANOS_MIN: u64 = 1;
/// The highest trackable value, one hour. Larger values are recorded as this.
pub(crate) const VALUE_NANOS_MAX: u64 = 3_600_000_000_000;
/// The precision of recorded values, in significant decimal digits.
pub(crate) const DIGITS: u8 = 3;

/// Creates an empty histogram with this module's range and precision.
#[must_use]
pub(crate) fn empty() -> Histogram {
    Histogram::new_with_bounds(VALUE_NANOS_MIN, VALUE_NANOS_MAX, DIGITS)
        .expect("the bounds are constants that fit one another")
}

/// Serializes `histogram` in the compressed V2 format.
///
/// # Errors
/// A message if a count is too large for the encoding.
pub(crate) fn encode(histogram: &Histogram) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let written = V2DeflateSerializer::new().serialize(histogram, &mut bytes);
    written.map_err(|error| format!("the histogram cannot be encoded: {error}"))?;
    Ok(bytes)
}
