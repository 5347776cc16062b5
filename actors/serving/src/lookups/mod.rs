//! Fills the inputs of a request from feature stores and upstream models. The clients of the stores are in
//! `starling_connectors::lookups`.
//!
//! ```text
//! ids of the request ──► one round trip to each store ──► values or defaults ──► input tensors
//! ```

mod defaults;
mod fetch;
mod fill;
mod gaps;
mod ids;
pub(crate) mod links;
mod overrides;
mod rows;
mod tally;
#[cfg(test)]
mod tests;
pub(crate) mod upstream;
mod upstream_values;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use arc_swap::ArcSwap;
use futures::future::BoxFuture;

pub use defaults::DefaultNames;
pub(crate) use defaults::LookupRecord;
pub(crate) use fetch::Fetched;
pub(crate) use fill::{FetchedRow, FilledRequest, InputSources, SkippedShadow};
pub(crate) use rows::RowGroup;
pub use upstream_values::misfit;
pub(crate) use upstream_values::read_outputs;

/// The values of the key fields in one row, in the order of the lookup's key fields, and then its request data.
pub type EntityId = Vec<String>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredValue {
    /// A string as it is, and any other value as JSON.
    pub text: Vec<u8>,
    /// The time of the last update, if the store has one.
    pub updated: Option<SystemTime>,
}

/// The result of a lookup for one id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoredRow {
    /// One entry for each field of the query. It is `None` if the store has no value.
    Found(Arc<[Option<StoredValue>]>),
    /// The store has nothing for the id, or the id is not usable. The text gives the reason.
    Missing(&'static str),
    /// The store did not answer, or answered with an error.
    Failed(Arc<str>),
}

impl StoredRow {
    /// Stands for the row of an upstream call that has failed.
    pub(crate) const UNANSWERED: Self = Self::Missing("the upstream model has not answered");
}

#[derive(Debug, Clone, Copy)]
pub struct StoreQuery<'a> {
    pub ids: &'a [EntityId],
    /// For each part of an id, whether it is written as JSON. Any other part is a string.
    pub are_json: &'a [bool],
    pub fields: &'a [String],
    /// The query is for a stream. It gets the longest deadline, because no caller waits and a stream's many requests
    /// queue behind each other.
    pub is_from_stream_job: bool,
    /// The caller's deadline. The store has its own as well.
    pub deadline: Option<Instant>,
    /// The data-plane core that serves the request, if any.
    pub core: Option<usize>,
}

/// The values of one request that were not usable, and the defaults that replaced values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ValueCounts {
    pub missing: u64,
    pub stale: u64,
    pub wrong_type: u64,
    pub defaults: u64,
}

pub trait FeatureStore: Send + Sync {
    /// Returns one row for each id, within the store's deadline.
    fn fetch<'a>(&'a self, query: StoreQuery<'a>) -> BoxFuture<'a, Vec<StoredRow>>;

    fn count(&self, counts: ValueCounts);

    /// Counts rows in which the store had no usable value for the field, so that a default was used.
    /// `has_value` is true if another row of the request had one.
    fn count_defaults(&self, field: &str, rows: u64, has_value: bool);

    /// Returns the number of rows that were cached.
    fn clear_cache(&self) -> usize;
}

/// The stores that this node has clients for, by the name of their lookup.
#[derive(Default)]
pub struct FeatureStores(ArcSwap<HashMap<String, Arc<dyn FeatureStore>>>);

impl FeatureStores {
    pub fn replace(&self, stores: HashMap<String, Arc<dyn FeatureStore>>) {
        self.0.store(Arc::new(stores));
    }

    pub(crate) fn get(&self, lookup: &str) -> Option<Arc<dyn FeatureStore>> {
        self.0.load().get(lookup).cloned()
    }
}
