//! `/ui/decisions/{id}`: the record of a prediction, as `starling explain` has it, and why it got its version.

use axum::extract::Path;
use http::HeaderMap;
use jiff::Timestamp;
use maud::{Html, html};
use serde_json::Value;
use starling_domain::decision::Decision;
use starling_monitoring::feedback::label::BATCH_NODE;
use starling_proto::admin::decision_variable::Value as Variable;
use starling_proto::admin::{
    AnswerFactors, DecisionRecord, ExplainPredictionsRequest, ExplainPredictionsResponse, ExplainRequest,
    ExplainedPrediction, Explanation, ListDecisionsRequest,
};
use starling_strings::shorten;
use tonic::Status;

use super::query;
use crate::admin_client::AdminApi;
use crate::factors::{self, LoggedRow, has_shap_settings};
use crate::formatting::{count, latency, moment};
use crate::frame::{Page, PageRequest};
use crate::layout;
use crate::parts::{self, Tone, heading, state};
use crate::section::or_error;
use crate::view::{PageContext, encoded};

/// A longer value is truncated.
const CHARACTERS_MAX: usize = 4_000;

/// The data of the page. Each part has its own error, so the others can still be shown.
struct DecisionPageData {
    id: String,
    is_from_job: bool,
    explanation: Result<Explanation, Status>,
    /// The record in the memory of the node that routed the request; `None` if that node no longer has it.
    routing_record: Result<Option<DecisionRecord>, Status>,
    /// `None` if the user may not read the inference log, or has come from another site.
    record: Option<Result<ExplainPredictionsResponse, Status>>,
    has_shap_settings: bool,
}

/// The facts of a request, from its logged row or else from the memory of the node that routed it.
struct RequestFacts<'a> {
    /// The version that answered.
    version: &'a str,
    /// The version to which the request was routed; empty if that is not known.
    routed_to: &'a str,
    /// 0 if no node has answered.
    answered_by: u64,
    outcome: &'a str,
    arrived: Option<Timestamp>,
    latency_us: u64,
    principal: &'a str,
}

async fn gather(api: &AdminApi, id: String, reads_inference_log: bool) -> Result<DecisionPageData, Status> {
    let decision: Decision =
        id.parse().map_err(|error| Status::invalid_argument(format!("{id}: {error}")))?;
    let is_from_job = decision.node == BATCH_NODE;
    let explanation = api.explain(ExplainRequest { decision: id.clone(), ..ExplainRequest::default() }).await;
    let request = ListDecisionsRequest {
        model: explanation.as_ref().map(|explanation| explanation.model.clone()).unwrap_or_default(),
        decision: id.clone(),
        // Only the node that routed the request has its record.
        node_id: decision.node.get(),
        ..ListDecisionsRequest::default()
    };
    let routing_record = api.list_decisions(request).await.map(|answer| answer.records.into_iter().next());

    let arrival = routing_record.as_ref().ok().and_then(Option::as_ref).map(|record| record.arrived_unix_us);
    let request = ExplainPredictionsRequest {
        decision: id.clone(),
        labels: true,
        factors: true,
        thumbnails: true,
        arrived_unix_us: arrival.unwrap_or_default(),
        ..ExplainPredictionsRequest::default()
    };
    let record = if reads_inference_log { Some(api.explain_predictions(request).await) } else { None };
    let has_shap_settings = match &record {
        Some(Ok(record)) => has_shap_settings(api, &record.model).await,
        _ => false,
    };
    Ok(DecisionPageData { id, is_from_job, explanation, routing_record, record, has_shap_settings })
}

fn show(data: &DecisionPageData, view: &PageContext) -> Html {
    let DecisionPageData { id, explanation, .. } = data;
    let record = data.record.as_ref().and_then(|record| record.as_ref().ok());
    let predictions = record.map(|record| record.predictions.as_slice()).unwrap_or_default();
    let rows: Vec<LoggedRow> =
        predictions.iter().map(|it| serde_json::from_str(&it.columns).unwrap_or_default()).collect();
    let routed_model = explanation.as_ref().map_or("", |explanation| explanation.model.as_str());
    let model = record.map_or(routed_model, |record| record.model.as_str());
    html! {
        div.lead { div {
            p.way {
                a href=(view.link(&["models"])) { "Models" } " / "
                @if !model.is_empty() { a href=(view.link(&["models", model])) { (model) } " /" }
            }
            h1.long { (id) }
        } }
        section {
            (heading("Request", &format!("starling explain {id}")))
            @if let Some((row, prediction)) = rows.first().zip(predictions.first()) {
                (render_logged_request(data, row, prediction, view))
            } @else {
                (or_error(&data.routing_record, |remembered| html! {
                    @if let Some(remembered) = remembered { (render_routing_record(remembered, view)) }
                    @else if data.is_from_job { p.soft { "Only the inference log has the predictions of a batch job." } }
                    @else {
                        p.soft { "The node that routed this request keeps only its newest predictions, and no longer has this one." }
                    }
                }))
            }
        }
        section {
            header { h2 { "Inputs and outputs" } }
            @match &data.record {
                None if view.may("ExplainPredictions") => { p { a.button href="?record=yes" { "Look up in the inference log" } } }
                None => { p.soft { "Reading the inference log requires the role deployer." } }
                Some(record) => (or_error(record, |record| render_rows(id, record, &rows, view))),
            }
        }
        @if data.has_shap_settings && !predictions.is_empty() {
            section {
                (heading("SHAP values", &format!("starling explain {id} --factors")))
                (render_factors(predictions, &rows))
            }
        }
        section {
            (heading("Why this version", &format!("starling explain {id}")))
            (or_error(explanation, |explanation| html! {
                @if !data.is_from_job { (render_assignment(explanation, view)) }
                ol.plain.long { @for (number, step) in (1_u32..).zip(&explanation.steps) { li { (number) ". " (parts::message(&step.says)) } } }
            }))
        }
    }
}

fn render_rows(
    id: &str,
    record: &ExplainPredictionsResponse,
    rows: &[LoggedRow],
    view: &PageContext,
) -> Html {
    let sql = format!("SELECT * FROM \"{}\" WHERE decision = '{id}' ORDER BY \"row\"", record.model);
    let all_rows = format!("{}?sql={}", view.link(&["query"]), encoded(&sql));
    let render = |(row, prediction): (&LoggedRow, &ExplainedPrediction)| {
        html! {
            @if record.matches > 1 { h3.after { "Row " (row.get("row").and_then(Value::as_u64).unwrap_or_default()) } }
            (recorded_row(row))
            p.after.long {
                "Label: " b { (prediction.label.as_deref().unwrap_or("unknown")) }
                @if !prediction.label_note.is_empty() { " " span.soft { "(" (parts::message(&prediction.label_note)) ")" } }
            }
        }
    };
    let rendered = Vec::from_iter(rows.iter().zip(&record.predictions).map(render));
    html! {
        @for note in &record.notes { p.soft.long { (parts::message(note)) } }
        @if let Some((first, others)) = rendered.split_first() {
            (first)
            @if !others.is_empty() {
                details.after { summary { "The other rows of this request" } @for row in others { (row) } }
            }
        }
        (parts::excerpt_note(rows.len(), record.matches as usize, "rows", &html! { a href=(all_rows) { "Query all rows" } }))
    }
}

fn render_factors(predictions: &[ExplainedPrediction], rows: &[LoggedRow]) -> Html {
    if let Some(unexplained) = predictions.iter().find(|prediction| prediction.factors.is_none()) {
        return html! { p.soft.long { (parts::message(&unexplained.factors_note)) } };
    }
    let each_row = predictions.iter().filter_map(|prediction| prediction.factors.clone());
    let all = each_row.reduce(|all, next| AnswerFactors { rows: [all.rows, next.rows].concat(), ..next });
    factors::show(&all.unwrap_or_default(), rows)
}

fn render_assignment(explanation: &Explanation, view: &PageContext) -> Html {
    html! {
        p {
            @if explanation.version.is_empty() { "The request named its version itself" }
            @else { b { (explanation.version) } }
            ", at route revision " (explanation.epoch)
            @if explanation.propensity > 0.0 && explanation.propensity < 1.0 {
                ", with the probability " (explanation.propensity)
            }
            @if !explanation.rollout.is_empty() {
                ", by the rollout " a href=(view.link(&["rollouts", &explanation.rollout])) { (explanation.rollout) }
            }
            @if !explanation.arm.is_empty() { " as " (explanation.arm) }
        }
    }
}

fn render_logged_request(
    data: &DecisionPageData,
    row: &LoggedRow,
    prediction: &ExplainedPrediction,
    view: &PageContext,
) -> Html {
    let text = |column: &str| row.get(column).and_then(Value::as_str).unwrap_or_default();
    let number = |column: &str| row.get(column).and_then(Value::as_u64).unwrap_or_default();
    let routed_to = match (&data.routing_record, &data.explanation) {
        (Ok(Some(remembered)), _) => remembered.version.as_str(),
        (_, Ok(explanation)) => explanation.version.as_str(),
        _ => "",
    };
    let facts = RequestFacts {
        version: text("version"),
        routed_to,
        answered_by: number("answered_by"),
        outcome: text("outcome"),
        arrived: text("time").parse().ok(),
        latency_us: number("latency_us"),
        principal: text("principal"),
    };

    let parameter = |name: &str| row.get("parameters")?.get(name)?.as_str();
    let further_rows = html! {
        @if data.is_from_job {
            @if let Some(job) = parameter("job") {
                tr { th scope="row" { "Job" } td { a href=(view.link(&["jobs", job])) { (parts::name(job)) } } }
            }
            @if let Some(run) = parameter("run") { tr { th scope="row" { "Run" } td.long { (run) } } }
        }
        @if !prediction.sha256.is_empty() { tr { th scope="row" { "Version SHA-256" } td.long { (prediction.sha256) } } }
        @if let Some(provenance) = &prediction.provenance {
            tr { th scope="row" { "Version pushed" } td {
                "by " (parts::name(&provenance.pushed_by))
                @if let Ok(time) = provenance.pushed_at.parse::<Timestamp>() { ", " (view.exact_time(time)) }
            } }
            @for (name, note) in &provenance.notes { tr { th scope="row" { "Note " (parts::name(name)) } td.long { (note) } } }
        } @else {
            tr { th scope="row" { "Version" } td.long { (parts::message(&prediction.version_note)) } }
        }
    };
    render_request(&facts, &further_rows, view)
}

fn render_routing_record(record: &DecisionRecord, view: &PageContext) -> Html {
    let facts = RequestFacts {
        version: if record.retried_on.is_empty() { &record.version } else { &record.retried_on },
        routed_to: &record.version,
        answered_by: record.answered_by,
        outcome: &record.outcome,
        arrived: moment(record.arrived_unix_us),
        latency_us: record.latency_us,
        principal: &record.principal,
    };
    let parameters = html! {
        @for parameter in &record.parameters {
            tr { th scope="row" { (parts::name(&parameter.name)) } td.long { (variable(parameter.value.as_ref())) } }
        }
    };
    render_request(&facts, &parameters, view)
}

fn render_request(facts: &RequestFacts<'_>, further_rows: &Html, view: &PageContext) -> Html {
    let RequestFacts { version, routed_to, answered_by, outcome, arrived, latency_us, principal } = *facts;
    html! {
        p.long {
            @if outcome == "OK" { "Served by " } @else { "Sent to " }
            b { (version) }
            @if !routed_to.is_empty() && routed_to != version { ", after " (routed_to) " failed" }
        }
        table { tbody {
            tr { th scope="row" { "Outcome" } td { @if outcome == "OK" { "OK" } @else { (state(Tone::Error, outcome)) } } }
            @if let Some(arrived) = arrived { tr { th scope="row" { "Arrived" } td { (view.exact_time(arrived)) } } }
            @if latency_us > 0 { tr { th scope="row" { "Latency" } td { (latency(latency_us as f64)) } } }
            @if answered_by > 0 {
                tr { th scope="row" { "Node" } td { a href=(view.link(&["nodes", &answered_by.to_string()])) { (answered_by) } } }
            }
            tr { th scope="row" { "Caller" } td { (parts::name(principal)) } }
            (further_rows)
        } }
    }
}

fn variable(value: Option<&Variable>) -> String {
    match value {
        Some(Variable::BoolValue(value)) => value.to_string(),
        Some(Variable::Int64Value(value)) => value.to_string(),
        Some(Variable::Uint64Value(value)) => value.to_string(),
        Some(Variable::DoubleValue(value)) => value.to_string(),
        Some(Variable::StringValue(value)) => value.clone(),
        None => String::new(),
    }
}

/// Renders a value of the inference log. A JSON object stands for a file, as the SQL function `thumbnail` returns it.
fn logged_value(value: &Value) -> Html {
    if let Some(files) = value.as_array().filter(|values| values.iter().any(Value::is_object)) {
        return html! { @for file in files { div { (logged_value(file)) } } };
    }
    if let Some(length) = value["length"].as_u64() {
        let picture = value["picture"].as_str().filter(|it| it.starts_with("data:image/png;base64,"));
        return html! {
            @if let Some(picture) = picture { div { img src=(picture) alt="A thumbnail of the image"; } }
            @if let Some(format) = value["format"].as_str().filter(|format| *format != "other") { (format) " image, " }
            (count(length)) " bytes"
        };
    }
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let short = shorten(&text, CHARACTERS_MAX);
    html! {
        (short)
        @if short != text { " " span.soft { "(" (count(text.chars().count() as u64)) " characters)" } }
    }
}

/// Inputs, outputs and parameters of a row, each with its value.
fn recorded_row(row: &LoggedRow) -> Html {
    let groups = [
        ("inputs", "Inputs"),
        ("outputs", "Outputs"),
        ("kept", "Pass-through fields"),
        ("parameters", "Parameters"),
    ];

    let groups = groups.map(|(column, title)| {
        let values = row.get(column).and_then(Value::as_object).into_iter().flatten();
        // The inference log has a column for each parameter that any request had.
        let given = values.filter(|(_, value)| column != "parameters" || !value.is_null());
        (title, given.collect::<Vec<_>>())
    });

    html! {
        div.halves.after {
            @for (title, values) in groups {
                @if !values.is_empty() {
                    table {
                        thead { tr { th scope="col" { (title) } td {} } }
                        tbody {
                            @for (name, value) in values {
                                tr { th scope="row" { (parts::name(name)) } td.long { (logged_value(value)) } }
                            }
                        }
                    }
                }
            }
        }
        @if let Some(error) = row.get("error").and_then(Value::as_str) { p.wrong.long { (error) } }
    }
}

/// The page does not refresh, because a past prediction does not change.
pub(crate) async fn page(page_request: PageRequest, Path(id): Path<String>, headers: HeaderMap) -> Page {
    // A link from another site must not start a query of the inference log.
    let reads_inference_log =
        page_request.view.may("ExplainPredictions") && query::is_user_initiated(&headers);
    let data = gather(&page_request.api, id, reads_inference_log).await?;
    Ok(layout::page(&page_request.view, "Prediction", false, &show(&data, &page_request.view)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use starling_proto::admin::{DecisionVariable, ExplainStep};
    use starling_resources::tokens::Role;

    use super::*;

    fn data() -> DecisionPageData {
        let description = "rule <b>&\" is taken".to_owned();
        let explanation = Explanation {
            model: "eta".to_owned(),
            version: "v5".to_owned(),
            epoch: 1842,
            propensity: 0.25,
            steps: vec![ExplainStep { says: description, ..ExplainStep::default() }],
            ..Explanation::default()
        };
        let value = Some(Variable::StringValue("<i>gold".to_owned()));
        let record = DecisionRecord {
            version: "v5".to_owned(),
            answered_by: 1002,
            outcome: "INTERNAL".to_owned(),
            latency_us: 2_300,
            arrived_unix_us: 1_797_949_926_000_000,
            parameters: vec![DecisionVariable { name: "tier".to_owned(), value }],
            ..DecisionRecord::default()
        };
        DecisionPageData {
            id: "AQHk3f".to_owned(),
            explanation: Ok(explanation),
            is_from_job: false,
            routing_record: Ok(Some(record)),
            record: None,
            has_shap_settings: false,
        }
    }

    fn render(data: &DecisionPageData, role: Role) -> String {
        show(data, &PageContext::for_test("/ui/decisions/AQHk3f", role)).into_string()
    }

    #[test]
    fn a_decision_shows_its_reasons_and_its_outcome() {
        let page = render(&data(), Role::Deployer);
        for part in [
            "<a href=\"../models/eta\">eta</a>",
            "<b>v5</b>, at route revision 1842, with the probability 0.25",
            "<li>1. rule &lt;b&gt;&amp;&quot; is taken</li>",
            "<a href=\"../nodes/1002\">1002</a>",
            "INTERNAL</span>",
            "<td class=\"long\">&lt;i&gt;gold</td>",
            ">14:32:06</time>",
            "href=\"?record=yes\"",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        assert!(render(&data(), Role::Viewer).contains("requires the role deployer"));
    }

    #[test]
    fn the_record_shows_inputs_and_answers_as_text() {
        let row = json!({
            "inputs": { "vehicle": "<b>&\"", "hour": 14 },
            "outputs": { "minutes": 27.4 },
            "parameters": { "hurry": null },
            "error": null,
            "version": "v4",
            "outcome": "OK",
        });
        let label = Some("<late>".to_owned());
        let prediction =
            ExplainedPrediction { columns: row.to_string(), label, ..ExplainedPrediction::default() };
        let record = ExplainPredictionsResponse {
            model: "eta".to_owned(),
            matches: 50,
            notes: vec!["node 1005 is <unavailable>".to_owned()],
            predictions: vec![prediction],
        };
        let page = render(&DecisionPageData { record: Some(Ok(record)), ..data() }, Role::Deployer);
        for part in [
            "<td class=\"long\">&lt;b&gt;&amp;&quot;</td>",
            ">14</td>",
            ">27.4</td>",
            "Served by <b>v4</b>, after v5 failed",
            "&lt;late&gt;",
            "node 1005 is &lt;unavailable&gt;",
            "1 of 50",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        assert!(!page.contains("hurry"), "{page}");
    }

    #[test]
    fn a_part_that_is_missing_leaves_the_others_alone() {
        let missing = || Status::not_found("no <b>such epoch");
        let data = DecisionPageData { explanation: Err(missing()), record: Some(Err(missing())), ..data() };
        let page = render(&data, Role::Deployer);
        assert_eq!(page.matches("no &lt;b&gt;such epoch").count(), 2, "{page}");
        assert!(page.contains("Sent to <b>v5</b>"), "{page}");
    }
}
