//! Names the upstream predictions behind a request, for its response and for the inference log.

use starling_domain::decision::Decision;
use starling_engine::parameters::{UPSTREAM, UPSTREAM_ID_PREFIX, UPSTREAM_VERSION_PREFIX};
use starling_proto::inference::{InferParameter, ModelInferResponse};

use super::DefaultNames;
use crate::routing::router::Routed;

#[derive(Debug, Clone)]
pub(crate) struct Link {
    pub decision: Decision,
    /// The label of the version.
    pub version: String,
}

impl Link {
    pub(crate) fn new(routed: &Routed) -> Self {
        Self { decision: routed.decision, version: routed.version.version.label.to_string() }
    }
}

/// For each upstream call, its first input with one link, or with one for each message of a stream.
#[derive(Debug, Clone, Default)]
pub(crate) struct Links(pub(super) Vec<(String, Vec<Option<Link>>)>);

impl Links {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn in_row(&self, row: usize) -> impl Iterator<Item = (&String, &Link)> {
        self.0.iter().filter_map(move |(input, links)| Some((input, links.get(row)?.as_ref()?)))
    }

    /// The parameters that the log adds to a request, or to this message of a stream.
    pub(super) fn parameters(&self, row: usize) -> DefaultNames {
        let pair = |(input, link): (&String, &Link)| {
            [
                (format!("{UPSTREAM_ID_PREFIX}{input}"), InferParameter::text(link.decision.to_text())),
                (format!("{UPSTREAM_VERSION_PREFIX}{input}"), InferParameter::text(link.version.as_str())),
            ]
        };
        self.in_row(row).flat_map(pair).collect()
    }

    pub(crate) fn name_in(&self, response: &mut ModelInferResponse) {
        let ids = Vec::from_iter(self.in_row(0).map(|(input, link)| format!("{input}={}", link.decision)));
        if !ids.is_empty() {
            response.parameters.insert(UPSTREAM.to_owned(), InferParameter::text(ids.join(",")));
        }
    }
}
