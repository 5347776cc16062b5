//! Writes the notes of a quality report that explain why predictions and labels were not matched.

use std::collections::BTreeMap;

use starling_statistics::quality::{ClassCoverage, LabelCounts, QualityQuery, RecentRows};

use super::join::{BY_CLASS, FIRST_COLUMN, JoinCounts, JoinedRows};
use super::key_fields::KeyField;
use super::label_join::MatchCounts;
use super::label_times::TimeReader;
use super::labels::LabelIndex;

/// Among the labels whose key has a prediction, one in this many may be too early, or too late, without a note.
const LABELS_PER_MISTIMED: u64 = 10;

pub(super) fn build(
    query: &QualityQuery,
    labels: &LabelIndex,
    counts: &LabelCounts,
    matches: &MatchCounts,
    recent: &BTreeMap<String, RecentRows>,
) -> Vec<String> {
    let mut notes = labels.notes.clone();
    let by = query.labels.as_ref().map_or_else(|| "decision".to_owned(), |table| table.by.join("' and '"));

    for (version, recent) in recent.iter().filter(|(_, recent)| recent.non_finite_rows > 0) {
        let non_finite = recent.non_finite_rows;
        let rows = recent.rows;
        notes.push(format!(
            "{non_finite} of the newest {rows} predictions of version {version} are NaN or infinite."
        ));
    }

    if matches.without_key > 0 {
        let rows = matches.without_key;
        notes.push(format!("{rows} predictions cannot have a label, because their requests had no '{by}'."));
    }

    if matches.conflict > 0 {
        let (when, advice) = match labels.times {
            Some(_) => (" for the same time", ""),
            None => ("", "; with `labels.time` the newest label counts"),
        };
        notes.push(format!(
            "{} predictions are left out because the label table has duplicate keys with different labels{when}{advice}.",
            matches.conflict
        ));
    }

    if matches.ambiguous > 0 && query.labels.as_ref().is_some_and(|table| table.pick.is_none()) {
        notes.push(format!(
            "{} predictions are followed by several different labels, and the newest counts. Set `labels.pick` to first or newest, or add the field that distinguishes them to `labels.by`.",
            matches.ambiguous
        ));
    }

    let is_many =
        |mistimed: u64| mistimed * LABELS_PER_MISTIMED > counts.matched + counts.too_early + counts.too_late;
    if let Some(fault) = labels.times.as_ref().and_then(TimeReader::likely_fault)
        && is_many(counts.too_early)
    {
        notes.push(format!(
            "{} labels are older than all predictions of their key. {fault}",
            counts.too_early
        ));
    }

    if is_many(counts.too_late) {
        notes.push(format!(
            "{} labels follow their predictions by more than `after`, and are not used.",
            counts.too_late
        ));
    }

    if matches.labelled > 0 || matches.conflict > 0 || matches.rows == matches.without_key {
        return notes;
    }

    notes.push(match (&query.labels, counts.read - counts.incomplete) {
        (None, 0) => "No labels have been sent as feedback.".to_owned(),
        (None, count) => format!("None of the {count} labels that were sent is for a prediction in this time."),
        (Some(_), 0) => "The label table has no labels.".to_owned(),
        (Some(_), _) if matches.other_time > 0 => format!(
            "{} predictions have labels with their key, but none whose time is after the prediction and within `after`.",
            matches.other_time
        ),
        (Some(_), count) => format!(
            "None of the {count} labels matches a prediction by '{by}'{}. The label table has the key as {}, and the inference log as {}.",
            if labels.times.is_some() { " and by time" } else { "" },
            key_kinds(labels, KeyField::is_number_in_labels),
            key_kinds(labels, |field| field.is_logged_as_number)
        ),
    });

    notes
}

fn key_kinds(labels: &LabelIndex, is_numeric: fn(&KeyField) -> bool) -> String {
    let kinds = labels.key_fields.iter().map(|field| if is_numeric(field) { "numbers" } else { "strings" });
    kinds.collect::<Vec<_>>().join(" and ")
}

/// One note for each version whose outputs decide which predictions get a label. With a default label (the
/// `missing` option), that is expected.
pub(super) fn uneven_coverage(joined: &JoinedRows) -> Vec<String> {
    let mut by_class = BTreeMap::<(u16, u16), JoinCounts>::new();
    for (key, count) in &joined.counts {
        if let [version, _, BY_CLASS, class] = key.parts() {
            by_class.entry((version, class)).or_default().add(*count);
        }
    }

    let class = |(&(_, class), count): (&(u16, u16), &JoinCounts)| ClassCoverage {
        predicted: match class.checked_sub(FIRST_COLUMN) {
            Some(column) => column.to_string(),
            None => joined.classes.text(class).unwrap_or_default().to_owned(),
        },
        rows: count.rows,
        labelled_rows: count.labelled,
    };

    let note = |(name, version): (&str, u16)| {
        let mut coverage = joined.scores.get(&version)?.clone();
        coverage.classes = by_class.range((version, 0)..=(version, u16::MAX)).map(class).collect();
        // Return early if coverage looks even with independent rows. Accounting for units (groups of correlated rows)
        // takes time, and can only lower the significance.
        coverage.unevenness(1.0)?;
        let rows = &joined.labelled.get(usize::from(version))?.rows;
        let mut units = Vec::from_iter(rows.iter().map(|row| row.unit));
        units.sort_unstable();
        // The mean size of a row's unit (Kish 1965).
        let squares = units.chunk_by(|one, other| one == other).map(|unit| (unit.len() as f64).powi(2));
        let how = coverage.unevenness(squares.sum::<f64>() / rows.len() as f64)?;
        Some(format!(
            "Label coverage differs with the answer of version {name}, so the metrics may be biased: {how}. If only one class is reported, set `missing`: the label of predictions that get none."
        ))
    };
    joined.versions.texts().zip(0..).filter_map(note).collect()
}
