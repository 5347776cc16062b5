//! The list of the stores that hold request data, in memory or on disk, with the erasure and the retention of each. A
//! new store must be added here, to docs/guides/operate/data-protection.md and to tests/e2e/security/test_privacy.py.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_serving::erasure::{ErasedRow, Erasure};
use starling_serving::request::recent_data::EraseFilter;
use strum::VariantArray;

use super::erased_rows::{self, MICROS, any_of, is_one_of};
use super::node_log::{InferenceLogError, InferenceLogInner};
use super::worker_protocol::{ExpiredRows, REWARDS, SHADOWS, labels_table};

/// The stores that an erasure covers, in the order of erasure. The predictions come last, because they are
/// needed to find the data that belongs to the matching rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, VariantArray)]
#[serde(rename_all = "camelCase")]
pub enum Store {
    /// Recent decisions, including the lists that they have returned.
    RecentDecisions,
    ShadowExamples,
    RequestErrors,
    Caches,
    FeedbackJournal,
    Feedback,
    Labels,
    Shadows,
    Backgrounds,
    /// The tables, their journal, and the copies on other nodes.
    Predictions,
}

/// The number of entries that were erased from each store.
pub type ErasedCounts = BTreeMap<Store, u64>;

/// For each model, the time before which its data has expired, in microseconds since 1970. `None` if it is kept
/// forever.
pub(super) type Cutoffs = BTreeMap<String, Option<i64>>;

impl Store {
    pub fn name(self) -> &'static str {
        match self {
            Self::RecentDecisions => "recent predictions",
            Self::ShadowExamples => "shadow examples",
            Self::RequestErrors => "quotations in request errors",
            Self::Caches => "caches",
            Self::FeedbackJournal => "feedback journal",
            Self::Feedback => "feedback",
            Self::Labels => "labels",
            Self::Shadows => "shadow predictions",
            Self::Backgrounds => "background data",
            Self::Predictions => "inference log",
        }
    }
}

/// The node on which an erasure was requested.
///
/// Backgrounds are replicated, so only the node that runs the command erases from them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    ThisNode,
    Peer,
}

impl InferenceLogInner {
    /// Erases from all stores of this node. Goes on after a failure, and returns the first error. What was erased is
    /// added to `counts` in any case.
    pub(super) async fn erase(
        &self,
        mut erasure: Erasure,
        origin: Origin,
        counts: &mut ErasedCounts,
    ) -> Result<(), InferenceLogError> {
        let mut outcome = Ok(());
        for &store in Store::VARIANTS {
            match Box::pin(self.erase_from(store, &mut erasure, origin)).await {
                Ok(erased) => *counts.entry(store).or_default() += erased,
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        outcome
    }

    /// Returns the number of erased entries. Decisions that are found in memory are added to `erasure`, so that the
    /// later stores erase them too.
    async fn erase_from(
        &self,
        store: Store,
        erasure: &mut Erasure,
        origin: Origin,
    ) -> Result<u64, InferenceLogError> {
        let inference = &self.inference;
        let model = erasure.model.as_str();
        let requests = erasure.requests();
        let has_requests =
            !erasure.rows.is_empty() || !erasure.request_ids.is_empty() || !erasure.ids.is_empty();

        // A store that is a table yields its name and the SQL conditions of the rows to delete. All others are handled
        // within their arm.
        let (table, conditions) = match store {
            Store::RecentDecisions => {
                let removed = inference.remove_decision_records(model, EraseFilter::Erased(&requests));
                inference.remove_served_lists(model, EraseFilter::Erased(&requests));
                // A request that is not logged may be known to the other stores by its decision alone.
                let all_rows = |decision| ErasedRow { decision, ..ErasedRow::default() };
                erasure.rows.extend(removed.iter().map(ToString::to_string).map(all_rows));
                return Ok(removed.len() as u64);
            }
            Store::ShadowExamples => {
                return Ok(inference.remove_shadow_examples(model, EraseFilter::Erased(&requests)) as u64);
            }
            Store::RequestErrors => {
                return Ok(inference.remove_error_quotations(model, EraseFilter::Erased(&requests)) as u64);
            }
            Store::Caches | Store::FeedbackJournal if !has_requests => return Ok(0),
            Store::Caches => return Ok(inference.clear_caches(model) as u64),
            Store::FeedbackJournal => {
                let model_id = self.consensus.applied().state.models.get(model).map(|model| model.id);
                let erased = self.feedback.erase(erasure.clone(), model_id).await;
                return erased.map_err(|error| InferenceLogError::Failed(error.to_string()));
            }
            // Feedback belongs to a whole request, so it is deleted only if all rows of that request are.
            Store::Feedback => (REWARDS.to_owned(), erased_rows::complete_requests(erasure)),
            // An erasure that an earlier release has stored may name no model.
            Store::Labels if model.is_empty() => return Ok(0),
            Store::Labels => (labels_table(model), erased_rows::labels(erasure)),
            Store::Shadows => (SHADOWS.to_owned(), erased_rows::rows(erasure)),
            Store::Backgrounds => match &erasure.condition {
                Some(condition) if origin == Origin::ThisNode => {
                    return self.forget_in_backgrounds(model, condition).await;
                }
                _ => return Ok(0),
            },
            Store::Predictions => (model.to_owned(), Vec::from_iter(erasure.condition.clone())),
        };

        let mut erased = 0;
        for condition in conditions {
            erased += self.forget(&table, condition).await?;
        }

        Ok(erased)
    }

    /// Removes expired entries from memory. Returns the names of all tables, each with the condition for its expired
    /// rows, or with `None` if its rows are not deleted by their own age.
    pub(super) fn expire(&self, cutoffs: &Cutoffs) -> Vec<(String, Option<ExpiredRows>)> {
        let expire_in_memory = |remove: &dyn Fn(&str, EraseFilter<'_>) -> usize| {
            for (model, before) in cutoffs.iter().filter_map(|(model, before)| Some((model, (*before)?))) {
                remove(model, EraseFilter::Before(before.max(0).unsigned_abs()));
            }
        };
        let inference = &self.inference;
        let mut tables = Vec::new();
        for &store in Store::VARIANTS {
            match store {
                Store::RecentDecisions => expire_in_memory(&|model, old| {
                    inference.remove_served_lists(model, old);
                    inference.remove_decision_records(model, old).len()
                }),
                Store::ShadowExamples => {
                    expire_in_memory(&|model, old| inference.remove_shadow_examples(model, old))
                }
                Store::RequestErrors => {
                    expire_in_memory(&|model, old| inference.remove_error_quotations(model, old))
                }
                // The caches of feature lookups expire by themselves. The client requests that are saved for health
                // probes do not, so they are dropped here.
                Store::Caches => expire_in_memory(&|model, _| inference.drop_probe_requests(model)),
                // The feedback journal cleans up by itself. It keeps the values that clients sent only while they wait
                // for another node, and deletes the rest of each record after `feedback_horizon`.
                Store::FeedbackJournal => {}
                // Feedback and labels are deleted when their predictions expire: see `OutcomeRetention`.
                Store::Feedback => tables.push((REWARDS.to_owned(), None)),
                Store::Labels => tables.extend(cutoffs.keys().map(|model| (labels_table(model), None))),
                Store::Shadows => tables.push((SHADOWS.to_owned(), expired_in_shared_table(cutoffs))),
                // Background data is kept as long as its version, so that explanations can be reproduced.
                Store::Backgrounds => {}
                Store::Predictions => {
                    tables.extend(
                        cutoffs.iter().map(|(model, before)| (model.clone(), before.map(all_before))),
                    );
                }
            }
        }

        tables
    }
}

fn all_before(before: i64) -> ExpiredRows {
    ExpiredRows { condition: format!("{MICROS} < {before}"), before }
}

/// The expired rows of a table that all models share. Rows of models without a retention stay, as their predictions do.
fn expired_in_shared_table(cutoffs: &Cutoffs) -> Option<ExpiredRows> {
    let mut by_cutoff: BTreeMap<i64, Vec<&str>> = BTreeMap::new();
    for (model, before) in cutoffs {
        if let Some(before) = before {
            by_cutoff.entry(*before).or_default().push(model);
        }
    }
    let to_condition = |(before, models): (&i64, &Vec<&str>)| {
        Some(format!("{MICROS} < {before} AND {}", is_one_of("model", models)?))
    };
    let alternatives = Vec::from_iter(by_cutoff.iter().filter_map(to_condition));
    let (latest_cutoff, _) = by_cutoff.last_key_value()?;
    Some(ExpiredRows { condition: any_of(&alternatives), before: *latest_cutoff })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_without_a_retention_keeps_no_rows_of_other_models() {
        let cutoffs =
            |kept_for_ever| Cutoffs::from([("a".to_owned(), Some(90)), ("b".to_owned(), kept_for_ever)]);
        let expired = expired_in_shared_table(&cutoffs(None)).unwrap();
        assert_eq!((expired.condition, expired.before), (format!("{MICROS} < 90 AND model IN ('a')"), 90));
        assert!(
            expired_in_shared_table(&cutoffs(Some(10)))
                .unwrap()
                .condition
                .split(" OR ")
                .all(|part| part.contains("AND model IN"))
        );
        assert_eq!(expired_in_shared_table(&Cutoffs::from([("b".to_owned(), None)])), None);
    }

    #[test]
    fn stores_keep_their_order_of_erasure() {
        let names = "RecentDecisions ShadowExamples RequestErrors Caches FeedbackJournal Feedback Labels \
                     Shadows Backgrounds Predictions";
        assert_eq!(Vec::from_iter(Store::VARIANTS.iter().map(|store| format!("{store:?}"))).join(" "), names);
    }
}
