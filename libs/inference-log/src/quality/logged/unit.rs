//! Chooses the unit for confidence intervals: the entity, such as a customer, whose predictions are correlated.
//! The unit is the field that the setting `quality.unit` names, or else the routing key, as in an A/B test.

use std::collections::HashSet;

use datafusion::arrow::array::{ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use parking_lot::Mutex;
use starling_rows::RowsError;
use starling_statistics::UNITS_MIN;

use super::keys::{combined, fingerprints, with_row};
use super::{QualityMeasurement, SplitAssignment};
use crate::tables::scan::{LogField, RowGroup, for_each_batch};

/// The choice is based on this many rows, or on more if they have few routing keys.
const SAMPLE_ROWS: usize = 50_000;
/// A traffic split hashes each routing key, such as a user id, into one of this many buckets.
const BUCKETS: f64 = 1e6;

pub(super) enum Unit {
    Field(LogField),
    /// The routing key is not logged, and the bucket in the prediction id substitutes for it.
    Bucket(fn(&str) -> Option<SplitAssignment>),
    /// The key by which labels are joined with predictions.
    JoinKey,
    /// Like `JoinKey`, chosen because there are only this many routing keys. They are probably regions and not users.
    FewKeys(usize),
}

impl Unit {
    pub(super) fn field(&self) -> LogField {
        match self {
            Self::Field(field) => field.clone(),
            Self::Bucket(_) => LogField::column("decision"),
            // These need no field. The empty name matches no column, so nothing is read.
            Self::JoinKey | Self::FewKeys(_) => LogField::column(""),
        }
    }

    /// Takes the values of [`Self::field`]. A row without a unit has `None`.
    pub(super) fn for_rows(&self, types: &[ArrayRef], rows: usize) -> Result<Vec<Option<u64>>, RowsError> {
        let (Self::Bucket(assignment_of), [ids]) = (self, types) else {
            return fingerprints(types, rows, false, |unit| unit.fingerprint());
        };
        let ids = cast(ids, &DataType::Utf8)?;
        // The rows of a request are adjacent, so its id is decoded only once.
        let mut last_id = None;
        let mut last_bucket = None;
        let bucket = |id| {
            if last_id != id {
                last_id = id;
                last_bucket = id.and_then(assignment_of).map(|split| with_row(0, split.bucket.into()));
            }
            last_bucket
        };
        Ok(ids.as_string::<i32>().iter().map(bucket).collect())
    }

    pub(super) fn note(&self) -> Option<String> {
        let Self::FewKeys(keys) = self else { return None };
        Some(format!(
            "The requests have only {keys} different routing keys, so the intervals do not treat these as users. If predictions depend on each other, set `quality.unit`."
        ))
    }
}

/// The different values in a sample of the log.
#[derive(Default)]
struct DistinctValues {
    rows: usize,
    routing_keys: HashSet<u64>,
    /// The requests that have a bucket.
    requests: HashSet<u64>,
    buckets: HashSet<u64>,
    join_keys: HashSet<u64>,
}

impl DistinctValues {
    /// A request without a routing key gets a random bucket, which it shares with another only by chance.
    fn has_repeated_buckets(&self) -> bool {
        let requests = self.requests.len() as f64;
        // On average, n random requests fill B * (1 - e^(-n / B)) of B buckets.
        let expected_buckets = BUCKETS * -(-requests / BUCKETS).exp_m1();
        // The expected number of collisions. The observed number must exceed it by six standard deviations and a
        // margin.
        let by_chance = requests - expected_buckets;
        let collisions = requests - self.buckets.len() as f64;
        collisions > by_chance + 6.0 * by_chance.sqrt() + 3.0
    }
}

/// `key` has the fields by which labels find their rows.
pub(super) fn choose(
    measurement: &QualityMeasurement<'_>,
    key: &[LogField],
    groups: &[RowGroup],
    is_comparison: bool,
) -> Result<Unit, RowsError> {
    let query = measurement.query;
    if let Some(name) = &query.unit {
        return measurement.log.find("unit", name).map(Unit::Field);
    }
    let by_key = Unit::Field(LogField::column("key"));
    let by_bucket = Unit::Bucket(measurement.assignment_of);
    let seen = sample([&by_key, &by_bucket], key, groups)?;
    // A sample of a ranker's rows has too few requests to show repeated buckets, so they are assumed.
    let is_ranker = query.ranking.is_some();
    let (unit, values) = match seen.routing_keys.len() {
        0 if !is_ranker && !seen.has_repeated_buckets() => return Ok(Unit::JoinKey),
        0 => (by_bucket, seen.buckets.len()),
        keys => (by_key, keys),
    };
    Ok(match values {
        // Compared rankers serve different users, so with only a few users the intervals must stay wide.
        _ if is_ranker && is_comparison => unit,
        _ if values < UNITS_MIN => Unit::FewKeys(values),
        // The key of the labels is preferred if it groups the rows at least as coarsely.
        _ if query.labels.is_some() && !is_ranker && seen.join_keys.len() <= values => Unit::JoinKey,
        _ => unit,
    })
}

fn sample(
    [by_key, by_bucket]: [&Unit; 2],
    key: &[LogField],
    groups: &[RowGroup],
) -> Result<DistinctValues, RowsError> {
    let fields = [&[by_key.field(), by_bucket.field()], key].concat();
    let seen = Mutex::new(DistinctValues::default());
    for group in groups.iter().rev() {
        for_each_batch(std::slice::from_ref(group), &fields, |_, batch| {
            let [routing_key, ids, key @ ..] = &batch.fields[..] else { return Ok(()) };

            let plain = |types: &[ArrayRef]| by_key.for_rows(types, batch.rows);
            let mut seen = seen.lock();
            let is_full = seen.rows >= SAMPLE_ROWS;
            if !is_full || seen.routing_keys.len() < UNITS_MIN {
                seen.routing_keys.extend(plain(routing_key)?.into_iter().flatten());
            }
            if is_full {
                return Ok(());
            }

            for (request, bucket) in plain(ids)?.into_iter().zip(by_bucket.for_rows(ids, batch.rows)?) {
                if bucket.is_some() {
                    seen.requests.extend(request);
                }
                seen.buckets.extend(bucket);
            }

            let mut keys = None;
            for types in key {
                keys = Some(combined(keys, plain(types)?));
            }

            seen.join_keys.extend(keys.into_iter().flatten().flatten());
            seen.rows += batch.rows;
            Ok(())
        })?;

        let seen = seen.lock();
        let has_few_keys = (1..UNITS_MIN).contains(&seen.routing_keys.len());
        if seen.rows >= SAMPLE_ROWS && !has_few_keys {
            break;
        }
    }

    Ok(seen.into_inner())
}
