//! A version's provenance in messages and as text.

use starling_domain::models::{Notes, Provenance};
use starling_proto::admin::Provenance as ProvenanceWire;

pub fn to_wire(provenance: &Provenance) -> ProvenanceWire {
    let seconds = i64::try_from(provenance.pushed_at.as_unix_micros() / 1_000_000).unwrap_or_default();
    ProvenanceWire {
        pushed_by: provenance.pushed_by.as_str().to_owned(),
        pushed_at: jiff::Timestamp::from_second(seconds).unwrap_or_default().to_string(),
        notes: provenance.notes.clone(),
    }
}

/// The line for a push that finds its version unchanged, if an explicit note differs from the stored one.
pub fn unchanged_notes_notice(label: &str, stored: Option<&Notes>, explicit: &Notes) -> Option<String> {
    let stored_text = |name: &str| stored.and_then(|notes| notes.get(name)).map_or("", String::as_str);
    let differs = explicit.iter().any(|(name, text)| stored_text(name) != text);
    differs.then(|| format!("{label} keeps the notes of its first push"))
}
