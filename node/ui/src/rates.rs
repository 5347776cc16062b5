//! Sparklines for lists: requests or messages per second over the last hour. One query serves all rows of a
//! page, and all users who view the same rows.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_proto::admin::{SeriesRequest, SeriesResponse};

use super::admin_client::AdminApi;
use super::cache::BoundedCache;
use super::table::HtmlTable;
use super::view::PageContext;

const SPAN_S: u64 = 3_600;
/// Each value represents three minutes.
const POINTS: u32 = 20;
const CACHE_TTL: Duration = Duration::from_secs(30);

/// Values by object, such as `model/eta`.
type Rates = HashMap<String, Vec<f64>>;

/// The rates for the last 100 pages, with the time of their fetch. The key is the names of the objects on the page.
pub(super) type RateCache = BoundedCache<Vec<String>, (Instant, Arc<Rates>), 100>;

/// Fetches the sparklines of the rows that the page shows, and puts each into its row. `kind` is the first
/// part of an object's name, such as `model`.
pub(super) async fn add<Row>(
    api: &AdminApi,
    view: &PageContext,
    table: &HtmlTable<'_, Row>,
    kind: &str,
    rows: &mut [Row],
    put: fn(&mut Row, Vec<f64>),
) {
    let object_name = |row: &Row| format!("{kind}/{}", (table.name)(row));
    let visible_objects: Vec<String> = table.visible_rows(rows, view).into_iter().map(object_name).collect();
    let rates = gather(api, visible_objects).await;
    for row in rows {
        if let Some(values) = rates.get(&object_name(row)) {
            put(row, values.clone());
        }
    }
}

/// Returns nothing if no node responds, because a list is useful without its lines.
async fn gather(api: &AdminApi, objects: Vec<String>) -> Arc<Rates> {
    if objects.is_empty() {
        return Arc::default();
    }
    if let Some((_, known)) = api.leader.rates.get(&objects).filter(|(at, _)| at.elapsed() < CACHE_TTL) {
        return known;
    }
    let request = SeriesRequest {
        rates_of: objects.clone(),
        span_s: SPAN_S,
        points: POINTS,
        ..SeriesRequest::default()
    };
    let Ok(answer) = api.series(request).await else { return Arc::default() };
    let rates = Arc::new(by_object(answer));
    api.leader.rates.insert(objects, (Instant::now(), Arc::clone(&rates)));
    rates
}

/// Objects without values, such as jobs that are not streams, have no line.
fn by_object(answer: SeriesResponse) -> Rates {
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
        let rates = by_object(SeriesResponse { lines, ..SeriesResponse::default() });
        assert_eq!(rates.keys().collect::<Vec<_>>(), ["job/fraud"]);
    }
}
