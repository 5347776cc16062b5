//! Counts the requests to remote model services, and their replies, that cannot be fully converted to tensors
//! ("underived"). Remembers the recent ones for `starling status`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus::{IntCounterVec, Registry};
use starling_domain::Signature;
use starling_proto::inference::ModelInferRequest;
use starling_proto::peer::node_report::UnloggedField;
use starling_tensors::missing::FRACTION_PARAMETER;

use crate::register_metrics::RegisterMetrics;

const VISIBLE_FOR: Duration = Duration::from_mins(10);
/// Maximum number of mismatches that are remembered. Further ones are only counted.
const DISPLAYED_MAX: usize = 64;
const REQUEST: &str = "request";
const RESPONSE: &str = "response";
/// Unlike `REQUEST` and `RESPONSE`, this is not a value of the metric's label `side`, because no value is lost.
const FRACTION: &str = "fraction";

/// A model's name, and one of the three constants above.
type ModelSide = (String, &'static str);

pub(crate) struct SignatureMismatches {
    counts: IntCounterVec,
    /// The first reason and the latest time.
    recent: Mutex<BTreeMap<ModelSide, (String, Instant)>>,
}

impl SignatureMismatches {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let help = "Calls of remote services with values that are missing from logs and shadows, by side";
        let counts = registry.counters("starling_underived_calls_total", &["side"], help)?;
        for side in [REQUEST, RESPONSE] {
            counts.with_label_values(&[side]);
        }
        Ok(Self { counts, recent: Mutex::default() })
    }

    /// The names of the fields are the caller's data, and stay out of reports.
    pub(super) fn count_request(&self, model: &str) {
        self.count(model, REQUEST, || {
            "requests to its service have fields that do not fit its inputs, so logs and shadows lack them, and a local version would refuse them; push the version with a sample that has them".to_owned()
        });
    }

    pub(super) fn count_reply(&self, model: &str, problem: &str) {
        self.count(model, RESPONSE, || {
            format!("logs and shadows lack outputs of its service, whose response does not fit them ({problem}); push the version with a sample that gets such responses")
        });
    }

    /// Remembers an integer input of a service for which the request has a fraction.
    pub(super) fn note_fractions(&self, model: &str, request: &ModelInferRequest, service: &Signature) {
        let is_integer =
            |name: &str| service.inputs.iter().any(|input| input.name == name && !input.data_type.is_float());
        let found = request
            .inputs
            .iter()
            .find(|input| input.parameters.contains_key(FRACTION_PARAMETER) && is_integer(&input.name));
        let Some(input) = found else { return };
        self.remember(model, FRACTION, || {
            format!("requests to its service have fractions in the integer input '{}', so the log has them in a second field; push the version with a number like 750.0 in the sample, or with `type: FP64` in the option `inputs`", input.name)
        });
    }

    fn count(&self, model: &str, side: &'static str, reason: impl FnOnce() -> String) {
        self.counts.with_label_values(&[side]).inc();
        self.remember(model, side, reason);
    }

    fn remember(&self, model: &str, side: &'static str, reason: impl FnOnce() -> String) {
        let mut recent = self.recent.lock();
        let key = (model.to_owned(), side);
        let now = Instant::now();
        if recent.len() < DISPLAYED_MAX || recent.contains_key(&key) {
            let (_, last_seen) = recent.entry(key).or_insert_with(|| (reason(), now));
            *last_seen = now;
        }
    }

    pub(crate) fn recent_reasons(&self, model: &str) -> Vec<String> {
        self.recent().into_iter().filter(|field| field.model == model).map(|field| field.why).collect()
    }

    pub(crate) fn recent(&self) -> Vec<UnloggedField> {
        let mut recent = self.recent.lock();
        recent.retain(|_, (_, at)| at.elapsed() < VISIBLE_FOR);
        recent
            .iter()
            .map(|((model, _), (reason, _))| UnloggedField { model: model.clone(), why: reason.clone() })
            .collect()
    }
}
