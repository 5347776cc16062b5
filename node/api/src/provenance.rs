//! A version's provenance in the messages of the admin API.

use starling_domain::models::Provenance;
use starling_proto::admin::Provenance as ProvenanceWire;

pub fn to_wire(provenance: &Provenance) -> ProvenanceWire {
    let seconds = i64::try_from(provenance.pushed_at.as_unix_micros() / 1_000_000).unwrap_or_default();
    ProvenanceWire {
        pushed_by: provenance.pushed_by.as_str().to_owned(),
        pushed_at: jiff::Timestamp::from_second(seconds).unwrap_or_default().to_string(),
        notes: provenance.notes.clone(),
    }
}
