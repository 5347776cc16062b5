//! Chooses the field whose value makes predictions dependent on each other, such as a customer.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use starling_statistics::quality::QualityQuery;

use super::keys::fingerprints;
use crate::RowsError;
use crate::inference_log::scan::{LogField, LogFiles, RowGroup, for_each_batch};

/// With fewer values, a routing key stands for something like a region, and no metric could be computed by it.
const ROUTING_KEYS_MIN: usize = 20;

/// `None` if the join key is the unit. The key of feedback is a single prediction, so the routing key comes first.
pub(super) fn field(
    query: &QualityQuery,
    log: &LogFiles,
    groups: &[RowGroup],
) -> Result<Option<LogField>, RowsError> {
    if query.unit.is_some() || query.labels.is_some() {
        return query.unit.as_ref().map(|name| log.find("unit", name)).transpose();
    }
    let (routing_key, seen) = (LogField::column("key"), Mutex::new(BTreeSet::new()));
    for some in groups.chunks(ROUTING_KEYS_MIN) {
        for_each_batch(some, std::slice::from_ref(&routing_key), |_, batch| {
            for types in batch.fields.iter().filter(|_| seen.lock().len() < ROUTING_KEYS_MIN) {
                let keys = fingerprints(types, batch.rows, false, |key| key.fingerprint())?;
                seen.lock().extend(keys.into_iter().flatten());
            }
            Ok(())
        })?;
        if seen.lock().len() >= ROUTING_KEYS_MIN {
            return Ok(Some(routing_key));
        }
    }
    Ok(None)
}
