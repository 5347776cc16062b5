//! Finds the input values at which a plan is most likely to differ from its library.

use super::features::{Feature, Keys, Lookup, Op};
use super::file::Number;
use super::{PlanFile, Value};
use crate::SplitTest;

/// Most thresholds of a feature that are tried.
const THRESHOLDS_MAX: usize = 128;
/// Values of a feature that are tried besides its thresholds, of which a linear model has none.
const USUAL_VALUES: [f64; 7] = [-2.3, -1.0, -0.4, 0.0, 0.3, 1.0, 1.7];

/// What a plan does with one input column.
#[derive(Debug, Default)]
pub struct Probes<'a> {
    /// Numbers that become a threshold, a limit or an ordinary value of some feature.
    pub numbers: Vec<f64>,
    /// The categories, in the order of their slots.
    pub categories: Vec<Value<'a>>,
    lookups: Vec<(usize, &'a Lookup)>,
    refusing: Vec<&'a Feature>,
}

impl Probes<'_> {
    pub fn refuses(&self, value: Value<'_>) -> bool {
        let slot = |index: usize| self.lookups.iter().find(|(own, _)| *own == index)?.1.slot(value).ok();
        self.lookups.iter().any(|(_, lookup)| lookup.slot(value).is_err())
            || self.refusing.iter().any(|feature| feature.of_value(value, slot).is_none())
    }
}

impl PlanFile {
    /// Returns the probes of each input column.
    pub fn probes(&self) -> Vec<Probes<'_>> {
        let mut columns: Vec<Probes<'_>> = (0..self.plan.columns).map(|_| Probes::default()).collect();
        for (index, lookup) in self.plan.lookups.iter().enumerate() {
            let mut keys: Vec<(&u32, Value<'_>)> = match &lookup.keys {
                Keys::Strings(keys) => {
                    keys.iter().map(|(key, slot)| (slot, Value::Text(Some(key)))).collect()
                }
                Keys::Numbers(keys) => {
                    keys.iter().map(|(key, slot)| (slot, Value::Number(f64::from_bits(*key)))).collect()
                }
            };
            keys.sort_by_key(|(slot, _)| **slot);
            let probes = &mut columns[lookup.column];
            probes.lookups.push((index, lookup));
            // The folds of a calibrated model have nearly the same categories.
            let earlier = &probes.lookups[..probes.lookups.len() - 1];
            let is_new = |key: &Value<'_>| !earlier.iter().any(|(_, other)| other.has_key(*key));
            probes.categories.extend(keys.into_iter().map(|(_, key)| key).filter(is_new));
        }
        for (member, trees) in self.plan.members.iter().zip(&self.trees) {
            let mut thresholds = vec![Vec::new(); member.features.len()];
            for split in trees.iter().flat_map(|trees| &trees.splits) {
                thresholds[split.column].extend(notable_values(&split.test));
            }
            for (feature, mut thresholds) in member.features.iter().zip(thresholds) {
                let probes = &mut columns[feature.column];
                probes.refusing.extend(feature.may_refuse().then_some(feature));
                if feature.table.is_none() {
                    thresholds.sort_by(f64::total_cmp);
                    thresholds.dedup();
                    let spread =
                        thresholds.iter().copied().step_by(thresholds.len().div_ceil(THRESHOLDS_MAX).max(1));
                    probes.numbers.extend(inputs_for(feature, spread.chain(USUAL_VALUES).collect()));
                }
            }
        }
        columns
    }
}

fn notable_values(test: &SplitTest) -> Vec<f64> {
    match test {
        SplitTest::AtMost(limit)
        | SplitTest::Below(limit)
        | SplitTest::AtLeast(limit)
        | SplitTest::Above(limit)
        | SplitTest::NonZeroAtMost(limit)
        | SplitTest::NotEqual(limit) => vec![*limit],
        SplitTest::OneOf(numbers) => numbers.clone(),
        SplitTest::Category(set) => (0..32 * set.bits.len())
            .map(|code| code as f64)
            .filter(|code| set.contains(*code))
            .take(8)
            .collect(),
    }
}

/// Follows values of a feature back to its input, and adds the numbers that its operations treat specially.
fn inputs_for(feature: &Feature, mut values: Vec<f64>) -> impl Iterator<Item = f64> {
    for op in feature.ops.iter().rev() {
        values.iter_mut().for_each(|value| *value = op.undo(*value));
        match op {
            Op::GapIf(Number(gap)) => values.push(*gap),
            Op::Clip(Number(low), Number(high)) => values.extend([low, high]),
            _ => {}
        }
    }
    values.into_iter().filter(|value| value.is_finite())
}
