//! Parses one certificate revocation list (RFC 5280 section 5).
//!
//! Errors are worded to follow the file's name.

use std::ops::Range;

use webpki::{BorrowedCertRevocationList, Error as ParseError};
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::db::rfc5280::{
    ID_CE_AUTHORITY_KEY_IDENTIFIER, ID_CE_CRL_NUMBER, ID_CE_ISSUING_DISTRIBUTION_POINT,
};
use x509_cert::der::{Decode, Encode, Tag, Tagged};
use x509_cert::ext::Extensions;
use x509_cert::name::Name;
use x509_cert::time::Time;

use crate::x509::asn1::elements;
use crate::x509::certificate::Certificate;

const MALFORMED: &str = "holds a malformed list; fetch it again";
const CERTIFICATE: &str = "holds a certificate, not a revocation list; fetch that CA's list";
const VERSION_1: &str = "holds a list of version 1; openssl ca writes version 2 with crlnumber";
const NO_END: &str = "holds a list without a nextUpdate time; have the CA set one";
const NO_EXTENSIONS: &str = "holds a list without extensions; have the CA add a CRL number";

/// The fields of a CRL, other than its entries.
#[derive(Debug)]
pub(crate) struct Header {
    pub(crate) issuer: Name,
    pub(crate) this_update: Time,
    pub(crate) next_update: Time,
    /// The CRL number in DER, which sorts as the number does.
    pub(crate) number: Option<Vec<u8>>,
    pub(crate) key_identifier: Option<Vec<u8>>,
    /// The issuing distribution point, which limits the CRL to some of its CA's certificates.
    pub(crate) scope: Option<Vec<u8>>,
}

impl Header {
    pub(crate) fn parse(der: &[u8]) -> Result<Self, &'static str> {
        let signed = AnyRef::from_der(der).into_iter().flat_map(elements).take(1);
        let fields: Vec<_> = signed.flat_map(elements).take(7).collect();
        let time = |index: usize| Time::from_der(&fields.get(index)?.to_der().ok()?).ok();
        let issuer = match &fields[..] {
            _ if Certificate::parse(der).is_some() => return Err(CERTIFICATE),
            _ if time(2).is_some() => return Err(VERSION_1),
            [version, _, issuer, ..] if version.tag() == Tag::Integer => issuer,
            _ => return Err(MALFORMED),
        };
        let (this_update, next_update) = (time(3).ok_or(MALFORMED)?, time(4).ok_or(NO_END)?);
        let last = fields
            .last()
            .filter(|field| field.tag().is_context_specific());
        let extensions = Extensions::from_der(last.ok_or(NO_EXTENSIONS)?.value());
        let extensions = extensions.map_err(|_| MALFORMED)?;
        let extension = |id| {
            let found = extensions
                .iter()
                .find(|extension| extension.extn_id == id)?;
            Some(found.extn_value.as_bytes().to_vec())
        };
        Ok(Self {
            issuer: issuer.decode_as().map_err(|_| MALFORMED)?,
            this_update,
            next_update,
            number: extension(ID_CE_CRL_NUMBER),
            key_identifier: extension(ID_CE_AUTHORITY_KEY_IDENTIFIER),
            scope: extension(ID_CE_ISSUING_DISTRIBUTION_POINT),
        })
    }
}

/// Validates a CRL, and returns where its serial numbers are in `der`, sorted by their bytes.
///
/// The index is a single allocation, because the event loop frees the CRLs that a reload replaces.
pub(crate) fn index_serials(der: &[u8]) -> Result<Vec<Range<usize>>, String> {
    let crl = BorrowedCertRevocationList::from_der(der).map_err(|error| describe(&error))?;
    let mut serials = Vec::new();
    for entry in &crl {
        let mut serial = entry.map_err(|error| describe(&error))?.serial_number;
        // webpki accepts a padded number, which would match no certificate's.
        while let [0, 0..0x80, ..] | [0xff, 0x80..=0xff, ..] = serial {
            serial = &serial[1..];
        }
        let start = serial.as_ptr().addr() - der.as_ptr().addr();
        serials.push(start..start + serial.len());
    }
    serials.sort_unstable_by_key(|place| &der[place.clone()]);
    Ok(serials)
}

fn describe(error: &ParseError) -> String {
    let kind = match error {
        ParseError::UnsupportedDeltaCrl => "a delta list",
        ParseError::UnsupportedIndirectCrl => "an indirect list",
        ParseError::UnsupportedRevocationReasonsPartitioning => "a list for only some reasons",
        ParseError::UnsupportedCrlIssuingDistributionPoint => {
            "a list whose distribution point has no full name"
        }
        ParseError::UnsupportedCriticalExtension => "a list with an unknown critical extension",
        other => return format!("holds a malformed list ({other}); fetch it again"),
    };
    format!("holds {kind}, which is not supported; use the CA's full list")
}
