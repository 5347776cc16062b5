//! Adds feature store values to a batch of messages (rows) from a broker such as Kafka. Each row gets the same values
//! as it would in a request of its own.

use starling_engine::batching::request_rows::{RequestRows, group_rows, join};
use starling_proto::inference::ModelInferRequest;

use super::DefaultNames;
use super::defaults::{LookupRecord, UsedDefaults};
use super::fill::{FetchedRow, FetchedRows, FilledRequest, InputSources};
use super::tally::Tally;
use crate::context::RequestContext;
use crate::routing::router::Routed;
use crate::scheduling::admission::AdmissionPermit;
use crate::traffic::LookupOutcome;

/// Rows that can run as one request: they go to the same version, have all their inputs, and share a schema.
pub(crate) struct RowGroup {
    /// The position of each row among all rows that were routed to that version.
    pub(crate) indexes: Vec<usize>,
    pub(crate) request: RequestRows,
    /// The defaults that each row got. Empty without lookups.
    defaults: Vec<RowDefaults>,
}

struct RowDefaults {
    /// The defaults used for the inputs that the version takes.
    own: UsedDefaults,
    /// The defaults used for the inputs of all versions.
    all_versions: UsedDefaults,
    /// The parameters that name the row's upstream predictions.
    links: DefaultNames,
}

impl RowDefaults {
    fn new(filled: &FilledRequest, row: usize) -> Self {
        Self {
            own: filled.own_defaults.for_row(row),
            all_versions: filled.defaults.for_row(row),
            links: filled.links.parameters(row),
        }
    }
}

impl RowGroup {
    /// All rows of a request that needs no lookups. `None` if it cannot be split into `rows` rows.
    pub(crate) fn all(request: ModelInferRequest, rows: usize) -> Option<Self> {
        Some(Self {
            request: RequestRows::new(request, rows)?,
            indexes: (0..rows).collect(),
            defaults: Vec::new(),
        })
    }

    pub(crate) fn record(&self, row: usize) -> LookupRecord {
        let Some(RowDefaults { own, all_versions, links }) = self.defaults.get(row) else {
            return LookupRecord::default();
        };
        let outcome = if own.is_empty() { LookupOutcome::Complete } else { LookupOutcome::Defaulted };
        LookupRecord { outcome, defaults: [all_versions.names(), links.clone()].concat() }
    }

    /// The inputs of the version that got their default in this row.
    pub(crate) fn default_names(&self, row: usize) -> String {
        self.defaults.get(row).map(|defaults| defaults.own.input_names()).unwrap_or_default()
    }
}

impl InputSources<'_> {
    /// Adds the `fetched` values to the rows, and groups the rows by schema. Rows that cannot get their inputs are left
    /// out, and the defaults of the others are counted in the metrics.
    pub(crate) async fn fill_rows(
        &self,
        request: ModelInferRequest,
        rows: usize,
        fetched: &FetchedRows<'_>,
        routed: &Routed,
        context: &RequestContext<'_>,
        permit: &mut AdmissionPermit,
    ) -> Vec<RowGroup> {
        let mut filled_request = request.clone();
        let (filled, tally) = fetched.add(&mut filled_request);

        // Filling all rows at once is enough if each got the same inputs as it would alone (`is_by_row`).
        if let Ok(filled) = filled
            && filled.is_by_row
        {
            let Some(all) = RowGroup::all(filled_request, rows) else { return Vec::new() };
            tally.count();
            return vec![RowGroup {
                defaults: (0..rows).map(|row| RowDefaults::new(&filled, row)).collect(),
                ..all
            }];
        }

        // Each row is filled by itself, and those that end up with the same schema are joined again.
        let Some(unfilled) = RequestRows::new(request, rows) else { return Vec::new() };

        let mut requests = Vec::from_iter((0..rows).map(|row| unfilled.take(&[row])));
        let mut fetched_by_row = Vec::with_capacity(rows);
        for (row, request) in requests.iter().enumerate() {
            // `known` lets `fetch` reuse the values that were already read from the store.
            let known = Some(FetchedRow { fetched, row, is_counted: false });
            fetched_by_row.push(self.fetch(request, routed, &[context], permit, known).await.ok());
        }

        // Adds one row's inputs to its request. Returns its defaults and its metrics (`tally`), or `None` on failure.
        let fill = |(fetched_row, request)| {
            let (filled, tally) = FetchedRows::add(Option::as_ref(fetched_row)?, request);
            let filled = filled.ok().filter(|filled| filled.candidate_error.is_none())?;
            Some((RowDefaults::new(&filled, 0), tally))
        };
        let mut filled = Vec::from_iter(fetched_by_row.iter().zip(&mut requests).map(fill));
        let groups = group_rows(&requests, (0..rows).filter(|row| filled[*row].is_some()));
        let joined = groups.into_iter().filter_map(|indexes| {
            let request = join(&Vec::from_iter(indexes.iter().map(|index| &requests[*index])));
            let request = RequestRows::new(request, indexes.len())?;
            let (defaults, tallies): (_, Vec<_>) =
                indexes.iter().filter_map(|index| filled[*index].take()).unzip();
            tallies.into_iter().for_each(Tally::count);
            Some(RowGroup { indexes, request, defaults })
        });
        joined.collect()
    }
}
