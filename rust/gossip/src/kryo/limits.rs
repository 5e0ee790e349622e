//! Limits on Kryo input, checked before anything is allocated.

/// Maximum size of one encoded value: a probe, a list of members or a datagram.
pub const VALUE_BYTES_MAX: usize = 4 << 20;
/// Maximum UDP payload over IPv4.
pub const DATAGRAM_BYTES_MAX: usize = 65_507;
/// Maximum string length in UTF-16 units. The `brokerInfo` of 254 partitions has about 8,000.
pub const STRING_UNITS_MAX: usize = 16 << 10;
/// Maximum number of properties of one member.
pub const PROPERTIES_MAX: usize = 64;
/// Maximum total size of the keys and values of one member's properties.
pub const PROPERTIES_BYTES_MAX: usize = 32 << 10;
/// Maximum number of member records in one list.
pub const RECORDS_MAX: usize = 4_096;
/// Maximum number of fields in a class, including unknown ones of newer Zeebe releases.
pub const FIELDS_MAX: usize = 32;
/// Maximum length of a field name.
pub const FIELD_NAME_BYTES_MAX: usize = 64;
/// Lower bound on the size of an encoded record: eleven fields of at least two bytes each.
pub const RECORD_BYTES_MIN: usize = 22;

const _: () = {
    // The largest member record must fit in one datagram, including the encoding overhead.
    assert!(PROPERTIES_BYTES_MAX + 6 * PROPERTIES_MAX + 1_024 < DATAGRAM_BYTES_MAX);
    assert!(STRING_UNITS_MAX <= PROPERTIES_BYTES_MAX);
};
