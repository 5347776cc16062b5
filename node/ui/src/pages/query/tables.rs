//! The tables that a query can read, and queries to begin with.

use std::collections::BTreeSet;

use maud::{Html, html};
use starling_monitoring::inference_log::names::BUILT_IN_TABLES;
use starling_proto::admin::{ListRequest, Model, RequestSchemaRequest, Tensor};
use starling_serving::request_schema::RequestSchema;
use starling_strings::sql_identifier;
use tonic::Status;

use crate::admin_client::AdminApi;
use crate::formatting::count_with_noun;
use crate::parts::empty_state;
use crate::section::or_error;
use crate::view::PageContext;

/// Columns that all models share.
const COMMON: [(&str, &str); 16] = [
    ("time", "timestamp"),
    ("decision", "text"),
    ("row", "integer"),
    ("version", "text"),
    ("epoch", "integer"),
    ("rollout", "text"),
    ("arm", "text"),
    ("propensity", "number"),
    ("node", "integer"),
    ("answered_by", "integer"),
    ("request_id", "text"),
    ("principal", "text"),
    ("key", "text"),
    ("latency_us", "integer"),
    ("outcome", "text"),
    ("error", "text"),
];
const LABELS: [(&str, &str); 6] = [
    ("time", "timestamp"),
    ("decision", "text"),
    ("row", "integer"),
    ("model", "text"),
    ("value", "number"),
    ("label", "text"),
];
const GROUND_TRUTH: [(&str, &str); 7] = [
    ("model", "text"),
    ("decision", "text"),
    ("row", "integer"),
    ("predicted_at", "timestamp"),
    ("label", "text"),
    ("value", "number"),
    ("is_default", "boolean"),
];
const FEEDBACK: [(&str, &str); 8] = [
    ("time", "timestamp"),
    ("decision", "text"),
    ("model", "text"),
    ("metric", "text"),
    ("value", "number"),
    ("label", "text"),
    ("retracted", "boolean"),
    ("verdict", "text"),
];
const SHADOWS: [(&str, &str); 9] = [
    ("time", "timestamp"),
    ("decision", "text"),
    ("row", "integer"),
    ("model", "text"),
    ("version", "text"),
    ("live_version", "text"),
    ("latency_us", "integer"),
    ("difference", "text"),
    ("outputs", "one for each"),
];
const EVENTS: [(&str, &str); 6] = [
    ("log_index", "integer"),
    ("time", "timestamp"),
    ("principal", "text"),
    ("class", "text"),
    ("kind", "text"),
    ("event", "JSON"),
];

/// Maximum number of models whose tables are shown.
const MODELS_MAX: usize = 20;

/// Example queries with their titles.
const EXAMPLES: [(&str, &str); 5] = [
    (
        "Requests per minute",
        "SELECT date_bin(interval '1 minute', time) AS minute, model, count(DISTINCT decision) AS requests
FROM predictions
WHERE time > now() - interval '1 hour' AND time < date_trunc('minute', now())
GROUP BY 1, 2
ORDER BY 1 DESC, 3 DESC",
    ),
    (
        "Latency and errors by version",
        "SELECT model, version, count(DISTINCT decision) AS requests, avg(latency_us) AS latency_us,
       count(DISTINCT decision) FILTER (WHERE outcome <> 'OK') AS failed
FROM predictions
WHERE time > now() - interval '1 day'
GROUP BY model, version
ORDER BY model, version",
    ),
    (
        "The slowest requests",
        "SELECT time, model, version, latency_us, outcome, decision
FROM predictions
WHERE time > now() - interval '1 hour'
ORDER BY latency_us DESC
LIMIT 100",
    ),
    (
        "Requests by caller",
        "SELECT principal, model, count(DISTINCT decision) AS requests
FROM predictions
WHERE time > now() - interval '1 day'
GROUP BY principal, model
ORDER BY requests DESC",
    ),
    (
        "Predictions with their ground truth",
        "SELECT p.time, p.model, p.version, l.value, l.label, decision, row
FROM predictions p JOIN labels l USING (decision, row)
ORDER BY p.time DESC
LIMIT 100",
    ),
];

#[derive(Debug, Default, PartialEq)]
pub(super) struct QueryTable {
    name: String,
    about: &'static str,
    /// Names and types.
    columns: Vec<(String, String)>,
}

#[derive(Debug, Default)]
pub(super) struct QueryTables {
    visible: Vec<QueryTable>,
    /// Number of models with an inference log whose tables are not shown.
    others: usize,
}

/// The query that the form shows by default.
pub(super) const FIRST: &str = EXAMPLES[0].1;

/// Returns the tables of the models with inference logging, and the shared tables. Empty if no model is logged.
pub(super) async fn gather(api: &AdminApi) -> Result<QueryTables, Status> {
    let known = ListRequest { stale: true, ..ListRequest::default() };
    let (models, captures) = tokio::try_join!(api.list_models(known), api.all_resources("Capture"))?;
    let recorded: BTreeSet<String> = captures.into_iter().map(|capture| capture.name).collect();
    let is_recorded = |model: &&Model| recorded.contains(&model.name);
    let recorded: Vec<&Model> = models.models.iter().filter(is_recorded).collect();
    let mut visible = Vec::new();
    for model in recorded.iter().take(MODELS_MAX) {
        let request = RequestSchemaRequest { model: model.name.clone(), version: String::new() };
        let schema = api.request_schema(request).await.map(RequestSchema::from_wire).unwrap_or_default();
        visible.push(for_model(model, &schema));
    }
    if !visible.is_empty() {
        let predictions = [&[("model", "text")][..], &COMMON].concat();
        visible.push(QueryTable { about: "of all models", ..table("predictions", &predictions) });
        for (name, columns) in [("ground_truth", &GROUND_TRUTH[..]), ("labels", &LABELS[..])] {
            // If a model has this name, the name means its table, and that of the shared table begins with `_`.
            let prefix = if recorded.iter().any(|model| model.name == name) { "_" } else { "" };
            visible.push(table(&format!("{prefix}{name}"), columns));
        }
        visible.extend([table("feedback", &FEEDBACK), table("shadows", &SHADOWS), table("events", &EVENTS)]);
    }
    Ok(QueryTables { visible, others: recorded.len().saturating_sub(MODELS_MAX) })
}

fn table(name: &str, columns: &[(&str, &str)]) -> QueryTable {
    let columns = columns.iter().map(|(name, datatype)| ((*name).to_owned(), (*datatype).to_owned()));
    QueryTable { name: name.to_owned(), about: "", columns: columns.collect() }
}

/// Inputs and outputs are those of the newest version.
fn for_model(model: &Model, schema: &RequestSchema) -> QueryTable {
    // Without quotes, the name would refer to the built-in table.
    let is_built_in = BUILT_IN_TABLES.contains(&model.name.as_str());
    let name = if is_built_in { format!("\"{}\"", model.name) } else { quoted(&model.name) };
    let mut table = table(&name, &COMMON);
    if let Some(newest) = model.versions.last() {
        let named = |part: &'static str| {
            move |tensor: &Tensor| (format!("{part}.{}", quoted(&tensor.name)), tensor.datatype.clone())
        };
        table.columns.extend(newest.inputs.iter().map(named("inputs")));
        table.columns.extend(newest.outputs.iter().map(named("outputs")));
    }
    // A pass-through field or a lookup key that is also an input is logged as the input.
    let kept = schema.fields.iter().filter(|field| (field.is_kept || field.is_lookup_key) && !field.is_used);
    table.columns.extend(kept.map(|field| (format!("kept.{}", quoted(&field.name)), "as sent".to_owned())));
    table
}

/// Formats a name as an SQL identifier.
fn quoted(name: &str) -> String {
    let is_plain = name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
        && !name.starts_with(|letter: char| letter.is_ascii_digit());
    if is_plain { name.to_owned() } else { sql_identifier(name) }
}

pub(super) fn show(tables: &Result<QueryTables, Status>, view: &PageContext) -> Html {
    html! {
        section {
            header { h2 { "Tables" } }
            (or_error(tables, list))
        }
        section {
            header { h2 { "Example queries" } }
            ul.events.plain {
                @for (title, sql) in EXAMPLES { li { a href=(view.with("sql", sql)) { (title) } } }
            }
        }
    }
}

fn list(QueryTables { visible, others }: &QueryTables) -> Html {
    html! {
        @if visible.is_empty() {
            (empty_state("Inference logging is off. Push a model with “monitor=True” in Python or with “--monitor”, or add “capture: {}” to its settings.", "starling model push churn model.pkl --monitor training.csv"))
        }
        @for (index, table) in visible.iter().enumerate() {
            details open[index == 0] {
                summary { (table.name) " " span.soft { (table.about) } }
                ul.columns { @for (name, datatype) in &table.columns { li { (name) " " span { (datatype) } } } }
            }
        }
        @if *others > 0 { p.more.soft { "The tables of " (count_with_noun(*others, "other model")) " have the names of their models." } }
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::Version;
    use starling_resources::tokens::Role;

    use super::*;

    #[test]
    fn names_stand_as_sql_reads_them() {
        let tensor =
            |name: &str| Tensor { name: name.to_owned(), datatype: "FP32".to_owned(), ..Tensor::default() };
        let newest = Version {
            inputs: vec![tensor("distance_km"), tensor("<b>&\"")],
            outputs: vec![tensor("7days")],
            ..Version::default()
        };
        let versions = vec![Version { inputs: vec![tensor("old")], ..Version::default() }, newest];
        let table = for_model(
            &Model { name: "eta-2".to_owned(), versions, ..Model::default() },
            &RequestSchema::default(),
        );
        let tables = QueryTables { visible: vec![table], others: 980 };
        let visible = show(&Ok(tables), &PageContext::for_test("/ui/query", Role::Deployer)).into_string();
        for part in [
            "<details open><summary>&quot;eta-2&quot; ",
            "<li>time <span>timestamp</span></li>",
            "<li>inputs.distance_km <span>FP32</span></li>",
            "<li>inputs.&quot;&lt;b&gt;&amp;&quot;&quot;&quot; <span>",
            "<li>outputs.&quot;7days&quot; <span>",
            "<a href=\"?sql=SELECT%20principal",
            "The tables of 980 other models have the names of their models.",
        ] {
            assert!(visible.contains(part), "{part}: {visible}");
        }
        assert!(!visible.contains("inputs.old"), "{visible}");
    }

    #[test]
    fn the_page_shows_the_first_step_if_nothing_is_recorded() {
        let visible = show(&Ok(QueryTables::default()), &PageContext::for_test("/ui/query", Role::Deployer))
            .into_string();
        assert!(
            visible.contains("Inference logging is off") && visible.contains("Requests by caller"),
            "{visible}"
        );
    }
}
