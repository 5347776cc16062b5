//! The fields of a join key, as the label table has them, and their fingerprints on both sides of the join.
//! Labels are joined with logged predictions by fingerprints: 64-bit values that are equal for `17` and `'17'`, and
//! for all spellings of a time. For privacy, the log may store a key only as a hash. The labels' keys are then hashed in the same way to find it.

use std::sync::OnceLock;

use datafusion::arrow::array::{Array, ArrayRef};
use jiff::tz::TimeZone;
use starling_rows::RowsError;
use starling_rows::times::WrittenTime;

use super::HashFunction;
use super::keys::{FastMap, JoinKey, fingerprints, for_each_key, is_hash};

#[derive(Default)]
pub(super) struct KeyField {
    /// The inference log has the field as a number.
    pub is_logged_as_number: bool,
    /// The zone of times without an offset, on both sides. Without it, they equal no time that has one.
    pub zone: Option<TimeZone>,
    /// The field of the labels, batch by batch.
    pub batches: Vec<ArrayRef>,
    by_hash: OnceLock<FastMap<u64, u64>>,
}

impl KeyField {
    pub(super) fn new(is_logged_as_number: bool, zone: Option<TimeZone>) -> Self {
        Self { is_logged_as_number, zone, ..Self::default() }
    }

    pub(super) fn is_number_in_labels(&self) -> bool {
        self.batches.first().is_some_and(|keys| keys.data_type().is_numeric())
    }

    /// Whether either side has the field as a number, and so has lost leading zeros.
    pub(super) fn is_numeric(&self) -> bool {
        self.is_logged_as_number || self.is_number_in_labels()
    }

    fn fingerprint(&self, key: JoinKey<'_>) -> u64 {
        let JoinKey::Text(text @ [_, _, _, _, b'-', ..]) = key else { return key.fingerprint() };
        match str::from_utf8(text).ok().and_then(WrittenTime::parse) {
            Some(time) => JoinKey::Text(time.spelled(self.zone.as_ref()).as_bytes()).fingerprint(),
            None => key.fingerprint(),
        }
    }

    /// The fingerprints of values as they are. `types` has one array for each type of the field.
    pub(super) fn plain(&self, types: &[ArrayRef], rows: usize) -> Result<Vec<Option<u64>>, RowsError> {
        fingerprints(types, rows, self.is_numeric(), |key| self.fingerprint(key))
    }

    /// Like [`Self::plain`], but a hash gets the fingerprint of the labels' value that it represents.
    pub(super) fn logged(
        &self,
        types: &[ArrayRef],
        rows: usize,
        hash: &HashFunction,
    ) -> Result<Vec<Option<u64>>, RowsError> {
        fingerprints(types, rows, self.is_numeric(), |key| {
            let own = self.fingerprint(key);
            let is_hashed = matches!(key, JoinKey::Text(text) if is_hash(text));
            if is_hashed { self.by_hash(hash).get(&own).copied().unwrap_or(own) } else { own }
        })
    }

    /// Maps the fingerprint of each label key's hash to the fingerprint of the key itself. Built on the first call.
    fn by_hash(&self, hash: &HashFunction) -> &FastMap<u64, u64> {
        self.by_hash.get_or_init(|| {
            let mut by_hash = FastMap::default();
            let mut add = |text: &[u8], key: JoinKey<'_>| {
                for hash in hash(text) {
                    by_hash.insert(JoinKey::Text(hash.as_bytes()).fingerprint(), self.fingerprint(key));
                }
            };
            for keys in &self.batches {
                // These keys were read before, so they cause no error.
                let _ = for_each_key(keys, self.is_numeric(), |_, key, written| match key {
                    JoinKey::Text(text) => add(text, key),
                    JoinKey::Integer(number) => {
                        let digits = number.to_string();
                        add(digits.as_bytes(), key);
                        // The original spelling, such as `007`, has another hash than `7`.
                        if let Some(text) = written
                            && text != digits.as_bytes()
                        {
                            add(text, key);
                        }
                    }
                });
            }
            by_hash
        })
    }
}
