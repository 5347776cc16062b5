//! Finds the feedback, labels and shadow predictions that belong to the rows which `starling forget` erases, and builds
//! the SQL conditions that select them. A request id comes from the client, so several requests may share it. A label
//! names its request by either id. An item key is the hashed id of a ranked item. An `Erasure` is the message that
//! tells a node what to erase. A request can have several rows; where a row number is `None`, all of them are meant.

use std::collections::{BTreeMap, BTreeSet};

use starling_serving::erasure::{ErasedRow, Erasure, LabelSpan};
use starling_strings::sql_string;

use super::worker_protocol::{MatchedDecisions, MatchedRequest};
use crate::feedback::label::REQUEST_ID_BYTES_MAX;

/// Maximum number of rows in one erasure. It limits the size of the message and of the SQL built from it.
pub(super) const ROWS_AT_ONCE: usize = 10_000;
/// Maximum number of terms that one condition joins with `OR`. An `IN` list counts as one term.
const ALTERNATIVES_MAX: usize = 128;

/// Conditions that find all answered requests that share an id with one of these requests.
pub(super) fn same_id_conditions(matched: &MatchedDecisions) -> Vec<String> {
    let ids: BTreeSet<&str> = matched.requests.values().filter_map(id_for_labels).collect();
    let ids = Vec::from_iter(ids);
    let condition = |ids: &[&str]| Some(format!("outcome = 'OK' AND {}", is_one_of("request_id", ids)?));
    ids.chunks(ROWS_AT_ONCE).filter_map(condition).collect()
}

/// Returns the request id, unless it is too long for any label to have it.
fn id_for_labels(request: &MatchedRequest) -> Option<&str> {
    request.request_id.as_deref().filter(|id| id.len() <= REQUEST_ID_BYTES_MAX)
}

/// The time of a request in microseconds since 1970, and its prediction id.
type TimeAndDecision<'a> = (i64, &'a str);

/// Splits the rows that the user's condition has `matched` into erasures of at most [`ROWS_AT_ONCE`] rows.
/// `with_same_id` has the requests that [`same_id_conditions`] select.
pub(super) fn erasures(
    model: &str,
    matched: &MatchedDecisions,
    with_same_id: &MatchedDecisions,
) -> Vec<Erasure> {
    let mut by_id: BTreeMap<&str, BTreeSet<TimeAndDecision<'_>>> = BTreeMap::new();
    for (decision, request) in &with_same_id.requests {
        by_id.entry(id_for_labels(request).unwrap_or_default()).or_default().insert((request.time, decision));
    }

    let mut rows = Vec::new();
    let mut by_named_ids = Erasure { model: model.to_owned(), ..Erasure::default() };

    for (decision, request) in &matched.requests {
        let labels =
            id_for_labels(request).and_then(|id| label_span(id, (request.time, decision), by_id.get(id)));
        let erased = |row: Option<u32>| {
            let item_key = row.and_then(|row| request.item_keys.get(&row).cloned());
            ErasedRow { decision: decision.clone(), row, labels: labels.clone(), item_key }
        };
        match &request.rows {
            None => rows.push(erased(None)),
            Some(row_numbers) => rows.extend(row_numbers.iter().copied().map(Some).map(erased)),
        }
    }

    // The condition may itself name ids, as in `request_id = 'a'`. They are erased even if no logged row has them.
    let empty = by_named_ids.clone();

    for (column, values) in matched.ids.iter().cloned() {
        let all_rows = |decision| ErasedRow { decision, ..ErasedRow::default() };
        match column.as_str() {
            "decision" => rows.extend(values.into_iter().map(all_rows)),
            "request_id" => by_named_ids.request_ids.extend(values),
            // A logged field, such as `inputs.user_id`, or the request's routing key.
            _ if column.contains('.') || column == "key" => by_named_ids.ids.push((column, values)),
            _ => {}
        }
    }

    let mut all = Vec::from_iter(
        rows.chunks(ROWS_AT_ONCE).map(|rows| Erasure { rows: rows.to_vec(), ..empty.clone() }),
    );
    if by_named_ids != empty {
        // The ids share an erasure with the last chunk of rows, which saves a message.
        by_named_ids.rows = all.pop().map(|last| last.rows).unwrap_or_default();
        all.push(by_named_ids);
    }

    all
}

/// Returns the period in which labels with this request id belong to `request`, among the `answered` ones with that id.
/// A label belongs to the latest earlier request with its id, or to the first request if none is earlier (see
/// `labels.sql`). For example, requests at the times 10, 20 and 30 get the periods `..20`, `20..30` and `30..`.
fn label_span(
    id: &str,
    request: TimeAndDecision<'_>,
    answered: Option<&BTreeSet<TimeAndDecision<'_>>>,
) -> Option<LabelSpan> {
    let span = |from, until| Some(LabelSpan { request_id: id.to_owned(), from, until });
    let Some(answered) = answered else { return span(None, None) };
    let mut from_here = answered.range(request..);
    // If the request is not among the answered ones, it has failed, and no label belongs to it.
    if from_here.next() != Some(&request) {
        return None;
    }
    let (time, _) = request;
    let is_first = answered.first() == Some(&request);
    let next_time = from_here.next().map(|(time, _)| *time);
    span((!is_first).then_some(time), next_time)
}

/// Conditions for a table with one entry per request. They match only requests that lose all their rows.
pub(super) fn complete_requests(erasure: &Erasure) -> Vec<String> {
    for_model(erasure, Vec::from_iter(is_one_of("decision", &fully_erased_decisions(erasure))))
}

/// An erasure of the predictions of these rows. Its condition has only their ids, so it may be stored. `None` if there
/// are no rows.
pub(super) fn predictions(erasure: &Erasure) -> Option<Erasure> {
    (!erasure.rows.is_empty()).then(|| Erasure {
        model: erasure.model.clone(),
        condition: Some(any_of(&by_decision(erasure))),
        ..Erasure::default()
    })
}

/// Conditions for a table with the columns `decision` and `row`.
pub(super) fn rows(erasure: &Erasure) -> Vec<String> {
    for_model(erasure, by_decision(erasure))
}

/// Conditions for a model's labels, which name their request by its decision or by the client's id.
pub(super) fn labels(erasure: &Erasure) -> Vec<String> {
    let mut alternatives = by_decision(erasure);
    let mut ids = erasure.request_ids.clone();

    // Pairs are written as `row:request` and `item:request`, so that one `IN` list can match many of them.
    let mut rows = Vec::new();
    let mut items = Vec::new();
    for ErasedRow { decision, row, labels, item_key } in &erasure.rows {
        // Labels of a ranked item are matched without regard to time. So if other requests share this request id,
        // their labels for the same item are erased too.
        let requests = [decision].into_iter().chain(labels.iter().map(|span| &span.request_id));
        items.extend(requests.filter_map(|request| Some(format!("{}:{request}", item_key.as_ref()?))));

        // Labels that name a request id go into an `IN` list if their period is unlimited, and otherwise need a term
        // of their own.
        match (labels, row) {
            (None, _) => {}
            (Some(LabelSpan { request_id, from: None, until: None }), None) => ids.push(request_id.clone()),
            (Some(LabelSpan { request_id, from: None, until: None }), Some(row)) => {
                rows.push(format!("{row}:{request_id}"));
            }
            (Some(LabelSpan { request_id, from, until }), row) => {
                let mut all = vec![format!("request_id = {}", sql_string(request_id))];
                all.extend(row.map(|row| format!("\"row\" = {row}")));
                all.extend(from.map(|from| format!("{MICROS} >= {from}")));
                all.extend(until.map(|until| format!("{MICROS} < {until}")));
                alternatives.push(all.join(" AND "));
            }
        }
    }

    // A label has either a decision or a request id, so concatenating both gives the one that it has.
    alternatives.extend(is_one_of("concat(item_key, ':', decision, request_id)", &items));
    alternatives.extend(is_one_of("request_id", &ids));
    alternatives.extend(is_one_of("concat(\"row\", ':', request_id)", &rows));
    for_model(erasure, alternatives)
}

/// The prediction ids of the requests that are erased with all their rows.
fn fully_erased_decisions(erasure: &Erasure) -> Vec<&str> {
    erasure.rows.iter().filter(|erased| erased.row.is_none()).map(|erased| erased.decision.as_str()).collect()
}

fn by_decision(erasure: &Erasure) -> Vec<String> {
    let rows = erasure.rows.iter().filter_map(|erased| Some(format!("{}:{}", erased.row?, erased.decision)));
    let rows = is_one_of("concat(\"row\", ':', decision)", &Vec::from_iter(rows));
    is_one_of("decision", &fully_erased_decisions(erasure)).into_iter().chain(rows).collect()
}

/// Joins the alternatives with `OR`, in chunks, and limits each chunk to the model of the erasure.
/// Without that limit, a user could erase another team's data by naming its prediction ids. The model is empty only in
/// erasures that an earlier release has stored.
fn for_model(erasure: &Erasure, alternatives: Vec<String>) -> Vec<String> {
    let condition = |chunk: &[String]| match erasure.model.as_str() {
        "" => any_of(chunk),
        model => format!("model = {} AND ({})", sql_string(model), any_of(chunk)),
    };
    alternatives.chunks(ALTERNATIVES_MAX).map(condition).collect()
}

/// The time of a row in microseconds since 1970.
pub(super) const MICROS: &str = "CAST(\"time\" AS BIGINT)";

/// Joins the conditions with `OR` as a balanced tree, because the SQL parser limits the depth of an expression.
pub(super) fn any_of(conditions: &[String]) -> String {
    match conditions {
        [] => "FALSE".to_owned(),
        [only] => only.clone(),
        _ => {
            let (left, right) = conditions.split_at(conditions.len() / 2);
            format!("({}) OR ({})", any_of(left), any_of(right))
        }
    }
}

/// Returns the condition `column IN (...)`, or `None` if there are no values.
pub(super) fn is_one_of(column: &str, values: &[impl AsRef<str>]) -> Option<String> {
    let values = Vec::from_iter(values.iter().map(|value| sql_string(value.as_ref())));
    (!values.is_empty()).then(|| format!("{column} IN ({})", values.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(requests: &[(&str, &str, i64, Option<&[u32]>)]) -> MatchedDecisions {
        let request = |&(decision, id, time, rows): &(&str, &str, i64, Option<&[u32]>)| {
            let rows = rows.map(|rows| rows.iter().copied().collect());
            (
                decision.to_owned(),
                MatchedRequest { request_id: Some(id.to_owned()), time, rows, ..MatchedRequest::default() },
            )
        };
        MatchedDecisions { requests: requests.iter().map(request).collect(), ..MatchedDecisions::default() }
    }

    #[test]
    fn what_all_rows_share_stays_while_one_of_them_does() {
        let matched = found(&[("A", "a", 5, Some(&[3]))]);
        let [erasure] = &erasures("m", &matched, &found(&[("A", "a", 5, None)]))[..] else { panic!() };
        assert_eq!(complete_requests(erasure), Vec::<String>::new());
        assert_eq!(rows(erasure), [r#"model = 'm' AND (concat("row", ':', decision) IN ('3:A'))"#]);
        assert!(labels(erasure)[0].ends_with(r#"OR (concat("row", ':', request_id) IN ('3:a')))"#));
    }

    #[test]
    fn labels_for_a_shared_request_id_go_only_with_their_own_request() {
        let answered = found(&[("A", "id", 10, None), ("B", "id", 20, None), ("C", "id", 30, None)]);
        for (decision, time, expected) in [
            ("A", 10, Some((None, Some(20)))),
            ("B", 20, Some((Some(20), Some(30)))),
            ("C", 30, Some((Some(30), None))),
            ("failed", 25, None),
        ] {
            let erasures = erasures("m", &found(&[(decision, "id", time, None)]), &answered);
            let span = erasures[0].rows[0].labels.as_ref();
            assert_eq!(span.map(|span| (span.from, span.until)), expected, "{decision}");
        }
    }

    #[test]
    fn ids_in_the_condition_are_erased_although_no_row_is_logged() {
        let ids = [("decision", "D"), ("request_id", "r"), ("inputs.customer", "c"), ("version", "v1")];
        let ids = ids.map(|(column, value)| (column.to_owned(), vec![value.to_owned()])).to_vec();
        let [erasure] = &erasures("m", &MatchedDecisions { ids, ..found(&[]) }, &found(&[]))[..] else {
            panic!()
        };
        assert_eq!(labels(erasure), ["model = 'm' AND ((decision IN ('D')) OR (request_id IN ('r')))"]);
        assert_eq!(erasure.ids, [("inputs.customer".to_owned(), vec!["c".to_owned()])]);
        assert_eq!(erasures("m", &found(&[]), &found(&[])), []);
    }
}
