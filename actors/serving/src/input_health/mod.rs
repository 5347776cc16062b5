//! Watches the data that each caller sends to each model, and reports the findings to the leader. Each node judges the
//! requests that it receives, and keeps everything in memory.

mod caller;
mod failures;
mod names;
mod rows;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use starling_proto::inference::ModelInferRequest;
use starling_proto::peer::node_report::BadData;
use starling_raft::test_speedup::{shortened, speedup};

use self::caller::Caller;
pub(crate) use self::failures::Failure;
use self::names::CallerName;
use self::rows::Layout;
use crate::context::RequestContext;
use crate::routing::routing_feed::RoutingFeed;
use crate::routing::routing_table::RoutedModel;
use crate::versions::host::VersionHost;

const CALLERS_PER_MODEL_MAX: usize = 1_024;
/// Anybody can make up a user agent, so these callers get only a few of a model's entries.
const AGENTS_PER_MODEL_MAX: usize = 16;
const CALLERS_MAX: usize = 20_000;
/// A baseline belongs to one input of one caller.
const BASELINES_PER_MODEL_MAX: usize = 25_000;
const BASELINES_MAX: usize = 100_000;
const IDLE_MAX_S: u32 = 8 * 24 * 3_600;
/// Applies while a table is full.
const IDLE_WHEN_FULL_MAX_S: u32 = 3_600;
const FINDINGS_MAX: usize = 64;
const EVALUATION_INTERVAL: Duration = Duration::from_secs(5);

/// The callers of one model. They outlast changes of its route and its versions.
#[derive(Debug, Default)]
struct ModelCallers {
    /// Keyed by the hash of the name, so that a request finds its caller without building a string.
    by_name: ArcSwap<HashMap<u64, Arc<Caller>>>,
    /// Held while `by_name` is replaced.
    change: Mutex<()>,
    /// Belongs to the schema of the last sampled request.
    layout: Mutex<Option<Arc<Layout>>>,
    baselines: AtomicUsize,
    /// Whether a caller has got no baselines since the last idle one was dropped.
    lacks_baselines: AtomicBool,
}

fn is_full_of_agents(callers: &HashMap<u64, Arc<Caller>>) -> bool {
    callers.values().filter(|caller| caller.is_named_by_agent).nth(AGENTS_PER_MODEL_MAX - 1).is_some()
}

pub(crate) struct InputHealth {
    started: Instant,
    hasher: RandomState,
    /// Has the versions that know their categories. Tests need none.
    host: Option<VersionHost>,
    /// By the id of the model.
    models: ArcSwap<HashMap<u64, Arc<ModelCallers>>>,
    /// The number of callers of all models.
    callers: AtomicUsize,
    baselines: AtomicUsize,
    findings: Mutex<Vec<BadData>>,
}

impl InputHealth {
    pub(crate) fn new(host: Option<VersionHost>) -> Self {
        Self {
            started: Instant::now(),
            hasher: RandomState::new(),
            host,
            models: ArcSwap::default(),
            callers: AtomicUsize::new(0),
            baselines: AtomicUsize::new(0),
            findings: Mutex::default(),
        }
    }

    fn now_s(&self) -> u32 {
        (self.started.elapsed() * speedup().get()).as_secs() as u32
    }

    fn with_table<T>(&self, model: &RoutedModel, action: impl FnOnce(&ModelCallers) -> T) -> T {
        let id = model.model.id;
        if let Some(table) = self.models.load().get(&id) {
            return action(table);
        }
        self.models.rcu(|models| {
            let mut models = HashMap::clone(models);
            models.entry(id).or_default();
            models
        });
        self.with_table(model, action)
    }

    /// Counts a request, or a row of a stream, and may sample it. Only then is `request` called.
    pub(crate) fn observe(
        &self,
        model: &RoutedModel,
        context: &RequestContext<'_>,
        request: impl FnOnce() -> ModelInferRequest,
    ) {
        let Some(name) = CallerName::new(context) else { return };
        self.with_table(model, |table| {
            self.with_caller(table, name, |caller| {
                if caller.count_request() {
                    self.sample(model, table, caller, request());
                }
            });
        });
    }

    fn sample(
        &self,
        model: &RoutedModel,
        table: &ModelCallers,
        caller: &Caller,
        mut request: ModelInferRequest,
    ) {
        let schema = &model.schema;
        // A request that could not be read says nothing about values.
        if request.inputs.is_empty() {
            return;
        }
        schema.correct_names(&mut request);
        let layout = {
            let mut layout = table.layout.lock();
            layout.take_if(|layout| !Arc::ptr_eq(&layout.schema, schema));
            Arc::clone(layout.get_or_insert_with(|| Arc::new(Layout::new(schema))))
        };
        let reserve = |count: usize| {
            let fits = table.baselines.load(Relaxed) + count <= BASELINES_PER_MODEL_MAX
                && self.baselines.load(Relaxed) + count <= BASELINES_MAX;
            if fits {
                table.baselines.fetch_add(count, Relaxed);
                self.baselines.fetch_add(count, Relaxed);
            } else if !table.lacks_baselines.swap(true, Relaxed) {
                let model = model.model.name.as_str();
                tracing::warn!(
                    model,
                    "too many callers and inputs: only the failures of further callers are watched"
                );
            }
            fits
        };
        let loaded =
            Vec::from_iter(model.versions_in_route().filter_map(|it| self.host.as_ref()?.get(&it.key)));
        caller.sample(self.now_s(), &layout, reserve, || layout.read(&request, rand::random(), &loaded));
    }

    /// Counts the failure of a request that has been observed.
    pub(crate) fn count(&self, model: &RoutedModel, context: &RequestContext<'_>, failure: Failure<'_>) {
        if let Some(name) = CallerName::new(context) {
            self.count_for(model, name, failure);
        }
    }

    /// Counts the messages that a stream has just committed.
    pub(crate) fn count_messages(&self, model: &RoutedModel, job: &str, failure: Failure<'_>) {
        self.count_for(model, CallerName::Stream(job), failure);
    }

    fn count_for(&self, model: &RoutedModel, name: CallerName<'_>, failure: Failure<'_>) {
        self.with_table(model, |table| {
            self.with_caller(table, name, |caller| caller.count(self.now_s(), failure))
        });
    }

    fn with_caller(&self, table: &ModelCallers, name: CallerName<'_>, action: impl FnOnce(&Caller)) {
        let key = self.hasher.hash_one(name);
        let callers = table.by_name.load();
        if let Some(caller) = callers.get(&key) {
            return action(caller);
        }

        let has_space = |callers: &HashMap<_, _>| {
            name == CallerName::OTHERS
                || (callers.len() < CALLERS_PER_MODEL_MAX
                    && self.callers.load(Relaxed) < CALLERS_MAX
                    && !(name.is_agent() && is_full_of_agents(callers)))
        };
        if !has_space(&callers) {
            return self.with_caller(table, CallerName::OTHERS, action);
        }
        {
            let _change = table.change.lock();
            let mut callers = HashMap::clone(&table.by_name.load());
            if has_space(&callers) && !callers.contains_key(&key) {
                self.callers.fetch_add(1, Relaxed);
                callers.insert(key, Arc::new(Caller::new(name, self.now_s())));
                table.by_name.store(Arc::new(callers));
            }
        }
        self.with_caller(table, name, action);
    }

    /// The largest findings of the last evaluation.
    pub(crate) fn findings(&self) -> Vec<BadData> {
        self.findings.lock().clone()
    }

    /// Evaluates all callers at intervals, forever.
    pub(crate) async fn run(self: Arc<Self>, routing: Arc<RoutingFeed>) {
        loop {
            tokio::time::sleep(shortened(EVALUATION_INTERVAL)).await;
            let models = Vec::from_iter(routing.table().models().cloned());
            self.evaluate(&models, self.now_s());
        }
    }

    fn evaluate(&self, models: &[Arc<RoutedModel>], now_s: u32) {
        let started_unix_s = (starling_timing::unix_micros() / 1_000)
            .saturating_sub(starling_timing::as_millis(self.started.elapsed()))
            / 1_000;
        let to_unix_s = |at_s: u32| started_unix_s + u64::from(at_s / speedup());
        let mut findings = Vec::new();
        let mut caller_count = 0;
        let mut baseline_count = 0;
        let ids = HashSet::<u64>::from_iter(models.iter().map(|model| model.model.id));
        self.models.rcu(|tables| {
            let mut tables = HashMap::clone(tables);
            tables.retain(|id, _| ids.contains(id));
            tables
        });
        for (&model_id, table) in self.models.load_full().iter() {
            let callers = table.by_name.load_full();
            let found = callers.values().filter_map(|caller| caller.evaluate(now_s, &to_unix_s));
            findings.extend(found.map(|finding| BadData { model_id, ..finding }));
            let baselines = callers.values().map(|caller| caller.baselines()).sum();
            table.baselines.store(baselines, Relaxed);
            baseline_count += baselines;
            caller_count += callers.len();
            self.drop_idle_callers(table, now_s);
        }
        self.callers.store(caller_count, Relaxed);
        self.baselines.store(baseline_count, Relaxed);

        let size = |finding: &BadData| {
            finding.problems.iter().filter(|it| !it.is_withheld).map(|it| it.affected).sum::<u64>()
        };
        findings.sort_by_cached_key(|finding| Reverse(size(finding)));
        findings.truncate(FINDINGS_MAX);
        *self.findings.lock() = findings;
    }

    fn drop_idle_callers(&self, table: &ModelCallers, now_s: u32) {
        let _change = table.change.lock();
        let callers = table.by_name.load_full();
        let is_full = table.lacks_baselines.load(Relaxed)
            || callers.len() >= CALLERS_PER_MODEL_MAX
            || self.callers.load(Relaxed) >= CALLERS_MAX;
        let is_full_of_agents = is_full_of_agents(&callers);
        let is_kept = |caller: &Caller| {
            let is_needed = is_full || (caller.is_named_by_agent && is_full_of_agents);
            caller.idle_s(now_s) < if is_needed { IDLE_WHEN_FULL_MAX_S } else { IDLE_MAX_S }
        };
        if !callers.values().all(|caller| is_kept(caller)) {
            let mut callers = HashMap::clone(&callers);
            callers.retain(|_, caller| is_kept(caller));
            table.lacks_baselines.store(false, Relaxed);
            table.by_name.store(Arc::new(callers));
        }
    }
}
