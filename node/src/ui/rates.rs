//! Small lines in lists: requests or messages per second of the last hour. One question serves all rows of a
//! page, and everybody who looks at the same ones.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use starling_proto::admin::{SeriesRequest, SeriesResponse};

use super::admin_client::AdminApi;
use super::table::HtmlTable;
use super::view::PageContext;

const SPAN_S: u64 = 3_600;
/// Each value stands for three minutes.
const POINTS: u32 = 20;
const REMEMBERED_FOR: Duration = Duration::from_secs(30);
/// Pages whose lines are remembered.
const KNOWN_MAX: usize = 100;

/// Values by thing, such as `model/eta`.
type Rates = HashMap<String, Vec<f64>>;

type CachedRates = (Instant, Arc<Rates>);

/// The lines of the last questions, by the things that were asked for.
#[derive(Default)]
pub(crate) struct RateCache(Mutex<HashMap<Vec<String>, CachedRates>>);

impl RateCache {
    fn find(&self, things: &[String]) -> Option<Arc<Rates>> {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (asked, rates) = known.get(things)?;
        (asked.elapsed() < REMEMBERED_FOR).then(|| Arc::clone(rates))
    }

    fn remember(&self, things: Vec<String>, rates: &Arc<Rates>) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(things, (Instant::now(), Arc::clone(rates)));
    }
}

/// Asks for the lines of the rows that the page shows, and puts each into its row. `kind` is the first part
/// of a thing's name, such as `model`.
pub(super) async fn add<Row>(
    api: &AdminApi,
    view: &PageContext,
    table: &HtmlTable<'_, Row>,
    kind: &str,
    rows: &mut [Row],
    put: fn(&mut Row, Vec<f64>),
) {
    let thing = |row: &Row| format!("{kind}/{}", (table.name)(row));
    let shown: Vec<String> = table.shown(rows, view).into_iter().map(thing).collect();
    let rates = gather(api, shown).await;
    for row in rows {
        if let Some(values) = rates.get(&thing(row)) {
            put(row, values.clone());
        }
    }
}

/// Returns nothing if no node answers, because a list is useful without its lines.
async fn gather(api: &AdminApi, things: Vec<String>) -> Arc<Rates> {
    if things.is_empty() {
        return Arc::default();
    }
    if let Some(known) = api.leader.rates.find(&things) {
        return known;
    }
    let question = SeriesRequest {
        rates_of: things.clone(),
        span_s: SPAN_S,
        points: POINTS,
        ..SeriesRequest::default()
    };
    let Ok(answer) = api.series(question).await else { return Arc::default() };
    let rates = Arc::new(by_thing(answer));
    api.leader.rates.remember(things, &rates);
    rates
}

/// Things without values, such as jobs that are not streams, have no line.
fn by_thing(answer: SeriesResponse) -> Rates {
    let known = answer.lines.into_iter().filter(|line| line.values.iter().any(|value| value.is_finite()));
    known.map(|line| (line.about, line.values)).collect()
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::series_response::Line;

    use super::*;

    #[test]
    fn a_thing_has_a_line_if_anything_is_known_of_it() {
        let line = |about: &str, values: &[f64]| Line {
            about: about.into(),
            values: values.into(),
            ..Line::default()
        };
        let lines = vec![line("job/fraud", &[f64::NAN, 2.0]), line("job/nightly", &[f64::NAN, f64::NAN])];
        let rates = by_thing(SeriesResponse { lines, ..SeriesResponse::default() });
        assert_eq!(rates.keys().collect::<Vec<_>>(), ["job/fraud"]);
    }

    #[test]
    fn the_same_rows_are_asked_for_once() {
        let (known, rates) = (RateCache::default(), Arc::new(Rates::new()));
        let things = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        known.remember(things(&["model/a", "model/b"]), &rates);
        assert!(
            known.find(&things(&["model/a", "model/b"])).is_some_and(|found| Arc::ptr_eq(&found, &rates))
        );
        assert!(known.find(&things(&["model/a"])).is_none());
    }
}
