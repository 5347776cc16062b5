//! `/ui/models/{model}`: a model's metrics, errors, versions and route.

mod drift;
mod factors;
mod history;
mod latest;
mod plots;
mod quality;
mod report;
mod rollback;
mod route;
mod sample;
mod try_it;
mod version;
mod versions;

use std::sync::Arc;

use axum::extract::Path;
use axum::response::IntoResponse;
pub(crate) use drift::page as drift_page;
pub(crate) use factors::page as factors_page;
use history::ModelHistory;
pub(crate) use history::ModelHistoryCache;
use http::header;
use jiff::Timestamp;
use maud::{Html, html};
use plots::AlertLimit;
pub(crate) use quality::{QualityPanel, page as quality_page};
pub(crate) use route::set as set_route;
use starling_monitoring::alerts::{Alert, condition_of};
use starling_monitoring::inference_log::Capture;
use starling_proto::admin::{
    self, Finding, GetResourceRequest, ListErrorsRequest, ListErrorsResponse, ListRequest, SeriesResponse,
    ShadowTraffic, VersionTraffic,
};
use starling_resources::Kind;
use tonic::Status;
pub(crate) use try_it::{page as trial_page, submit as try_out};
pub(crate) use version::page as version_page;

use super::logs::{self, LogData};
use crate::admin_client::AdminApi;
use crate::factors::has_shap_settings;
use crate::formatting::{count, duration, moment};
use crate::frame::{Page, PageError, PageRequest};
use crate::parts::{self, Tone, empty_state, heading, state};
use crate::section::or_error;
use crate::span::TimeRange;
use crate::subject;
use crate::view::{PageContext, encoded};

/// Maximum number of failure reasons that are listed.
const ERRORS_MAX: usize = 10;

/// The data of the page. Each part has its own error, so the others can still be shown.
struct Model {
    model: admin::Model,
    /// Current problems of the model and its versions.
    findings: Result<Vec<Finding>, Status>,
    /// Current time by the leader's clock, which the times of findings also use.
    leaders_time: Option<Timestamp>,
    series: Result<SeriesResponse, Status>,
    limits: Vec<AlertLimit>,
    model_history: Result<Arc<ModelHistory>, Status>,
    errors: Result<ListErrorsResponse, Status>,
    log: LogData,
    /// Results of the requests that were mirrored to shadow versions.
    shadow_results: Vec<ShadowTraffic>,
    /// Request counts by version and route revision.
    traffic: Vec<VersionTraffic>,
    /// Sample inputs and code snippets for the section "Try it".
    trial: sample::Trial,
    /// Whether the model has an inference log.
    is_recorded: bool,
    /// Whether its predictions can be explained.
    has_factors: bool,
    /// Current metrics, including the latest quality and drift.
    signals: Result<Vec<admin::SignalValue>, Status>,
}

/// The model as this node knows it.
async fn find(api: &AdminApi, name: &str) -> Result<admin::Model, Status> {
    let known =
        api.list_models(ListRequest { model: name.to_owned(), stale: true, with_usage: false }).await?;
    known.models.into_iter().next().ok_or_else(|| Status::not_found(format!("there is no model '{name}'")))
}

async fn gather(api: &AdminApi, name: &str, span: &TimeRange, view: &PageContext) -> Result<Model, Status> {
    let model = find(api, name).await?;
    let errors = ListErrorsRequest { model: name.to_owned(), limit: 0 };
    let (
        overview,
        route,
        series,
        model_history,
        errors,
        alerts,
        is_recorded,
        has_factors,
        trial,
        log,
        signals,
    ) = tokio::join!(
        api.overview_of(name),
        api.route_of(name),
        api.series(plots::series_request(name, span)),
        history::gather(api, &model),
        api.list_errors(errors),
        api.all_resources(Alert::NAME),
        is_recorded(api, name),
        has_shap_settings(api, name),
        sample::gather(api, &model, view),
        logs::for_model(api, &model, None),
        latest::gather(api, name),
    );

    let alerts = alerts.unwrap_or_default();
    let route = route.unwrap_or_default();
    Ok(Model {
        leaders_time: overview.as_ref().ok().and_then(|overview| moment(overview.leader_unix_us?)),
        findings: overview.map(|overview| without_repeats(&overview.findings, &alerts)),
        limits: alerts.iter().filter_map(|alert| AlertLimit::new(alert, name)).collect(),
        shadow_results: route.shadow_traffic,
        traffic: route.traffic,
        trial,
        model,
        series,
        model_history,
        errors,
        log,
        is_recorded,
        has_factors,
        signals,
    })
}

/// Leaves out a built-in finding if a firing alert shows the same signal for the same subjects.
fn without_repeats(findings: &[Finding], alerts: &[admin::Resource]) -> Vec<Finding> {
    let signal_of = |finding: &Finding| {
        let name = finding.about.strip_prefix("alert ")?;
        let alert = alerts.iter().find(|alert| alert.name == name && !finding.is_pending)?;
        Some(condition_of(&alert.document).ok()?.signal.name())
    };
    let repeats = |finding: &Finding, alert: &Finding| {
        signal_of(alert) == Some(finding.signal.as_str())
            && subject::subjects(finding).iter().all(|own| subject::subjects(alert).contains(own))
    };
    findings.iter().filter(|finding| !findings.iter().any(|alert| repeats(finding, alert))).cloned().collect()
}

async fn is_recorded(api: &AdminApi, name: &str) -> bool {
    let capture = GetResourceRequest { kind: Capture::NAME.to_owned(), name: name.to_owned(), stale: true };
    api.get_resource(capture).await.is_ok()
}

fn show(page: &Model, span: &TimeRange, view: &PageContext) -> Html {
    let model = &page.model;
    let empty_history = ModelHistory::default();
    let no_series = SeriesResponse::default();
    let model_history = page.model_history.as_deref().unwrap_or(&empty_history);
    let series = page.series.as_ref().unwrap_or(&no_series);
    let signals = page.signals.as_deref().unwrap_or_default();
    let findings = page.findings.as_deref().unwrap_or_default();
    let versions = versions::version_rows(model, model_history, series, &page.limits, signals);
    let name = &model.name;
    let busiest =
        versions.iter().max_by_key(|version| version.weight_ppm).map_or("", |version| &version.label);

    let has_errors =
        !page.errors.as_ref().is_ok_and(|found| found.errors.is_empty() && found.silent.is_empty());
    let now = page.leaders_time.unwrap_or(view.now);
    // Right after a rollback, another button in the same position would be pressed by mistake.
    let may_roll_back = view.parameter(route::ROLLED_BACK).is_empty();
    let epoch = model.route.as_ref().map(|route| route.epoch);
    let current_traffic: Vec<VersionTraffic> =
        page.traffic.iter().filter(|counted| Some(counted.epoch) == epoch).cloned().collect();
    html! {
        @if let Some(confirmation) = route::confirmation(model, view) { (confirmation) }
        div.lead {
            div {
                p.way { a href=(view.link(&["models"])) { "Models" } " /" }
                h1 { (name) }
                @if let Some(route) = model.route.as_ref().filter(|route| !route.owner.is_empty()) {
                    p.long {
                        (state(Tone::Waits, "in progress")) " Rollout "
                        a href=(view.link(&["rollouts", &route.owner])) { (route.owner) }
                    }
                }
                (or_error(&page.findings, |findings| html! {
                    @if findings.is_empty() { p { "Nothing is failing." } }
                    @for finding in findings { (render_finding(finding, name, now, view)) }
                }))
                @if let Some(since) = route::describe_serving_since(model, model_history, view) { p { (since) } }
                @if let Some(target) = &model.rollback { p.long { "Rollback target: " (parts::message(&starling_api::rollback::summary(target))) "." } }
                div.after { (or_error(&page.signals, |signals| latest::show(signals, name, &format!("{name} {busiest}")))) }
                (report_links(name, page.has_factors, view))
            }
            div.actions {
                @if may_roll_back { (rollback::offer(model, model_history, findings, view).unwrap_or_default()) }
                @if view.may("SetRoute") { a.button href="#route" { "Change traffic split" } }
            }
        }
        section {
            header { h2 { (span.title) } (span.choice(view)) }
            (or_error(&page.series, |series| html! {
                (plots::show(series, &page.limits, model_history, model, &current_traffic, view))
                (missing_nodes_warning(series.missing.iter().copied()))
                p.more { a href=(plots::csv_url(name, span, view)) { "Download as CSV" } }
            }))
        }
        @if has_errors {
            section {
                (heading("Why requests fail", &format!("starling describe model {name}")))
                (or_error(&page.errors, |errors| reasons(errors, name, page.is_recorded, view)))
            }
        }
        section #versions {
            (heading("Versions", &format!("starling get versions {name}")))
            @if versions.is_empty() {
                (empty_state("This model has no versions.", &format!("starling model push {name} model.onnx")))
            } @else {
                (versions::show(&versions, view))
                p.more.soft { "The error rate covers the plotted time. Latencies are those of the last plotted requests." }
            }
            // Shows only the error, if the history could not be read.
            (or_error(&page.model_history, |_| html! {}))
        }
        (logs::model_section(&page.log, name, view))
        section #route {
            (heading("Traffic split", &format!("starling route show {name}")))
            (route::show(model, &page.shadow_results, view))
        }
        section #try {
            header { h2 { "Try it" } }
            div.halves {
                div {
                    (try_it::form(model, &page.trial, view))
                    @if page.trial.has_placeholders {
                        p.more.soft { "These values are placeholders. Push the model with " code { "--sample" } " to get a real row." }
                    }
                }
                div { (try_it::code(&page.trial.snippets, name, view)) }
            }
        }
    }
}

/// Links to the pages that read the inference log.
fn report_links(name: &str, has_factors: bool, view: &PageContext) -> Html {
    let link = |page: &str, text: &str| html! { a href=(view.link(&["models", name, page])) { (text) } };
    html! { p.reports {
        @if view.may("Query") {
            (link("quality", "Model quality")) " " (link("drift", "Drift"))
            @if has_factors && view.may("ModelFactors") { " " (link("factors", "Which inputs matter most")) }
        } @else {
            "Reading the inference log requires the role deployer."
        }
    } }
}

/// Warns that the data of these unreachable nodes is missing.
fn missing_nodes_warning(nodes: impl Iterator<Item = u64>) -> Html {
    let nodes: Vec<String> = nodes.map(|node| node.to_string()).collect();
    html! { @if !nodes.is_empty() {
        p.more.wait { "Incomplete: all requests of unreachable node " (nodes.join(", ")) " are missing, earlier ones too." }
    } }
}

fn render_finding(finding: &Finding, model: &str, now: Timestamp, view: &PageContext) -> Html {
    let tone = if finding.severity == "info" { Tone::Waits } else { Tone::Error };
    let is_alert = finding.about.starts_with("alert ");
    let versions = Vec::from_iter(subject::versions(finding, model));
    html! {
        p.long {
            (state(tone, if is_alert { "firing" } else { "fails" })) " "
            @if finding.kind == "caller" { (Vec::from_iter(subject::callers(finding)).join(", ")) ": " }
            @if is_alert { (subject::link(&finding.about, view)) ": " }
            @if !versions.is_empty() { "version " (versions.join(", ")) ": " }
            (parts::message(subject::reason(finding)))
            @if let Some(since) = finding.since_unix_us.and_then(moment) {
                ", for " (duration(now.duration_since(since)))
            }
        }
    }
}

fn reasons(errors: &ListErrorsResponse, name: &str, is_recorded: bool, view: &PageContext) -> Html {
    let inputs_sql = format!(
        "SELECT time, version, error, inputs FROM \"{name}\" WHERE outcome <> 'OK' ORDER BY time DESC LIMIT 100"
    );
    html! {
        @if errors.errors.is_empty() {
            p.soft { "No request has failed since the nodes started." }
        } @else {
            table {
                thead { tr {
                    th scope="col" { "Reason" }
                    th scope="col" { "Version" }
                    th.num scope="col" { "Requests" }
                    th.num.wide scope="col" { "Last seen" }
                } }
                tbody {
                    @for error in errors.errors.iter().take(ERRORS_MAX) {
                        tr {
                            td.long {
                                (error.text)
                                @if !error.request_id.is_empty() { br; span.soft { "Last request " (error.request_id) } }
                                @if !error.traceback.is_empty() {
                                    details { summary { "Traceback" } pre { (error.traceback) } }
                                }
                            }
                            td { (parts::name(&error.version)) }
                            td.num { (count(error.requests)) }
                            td.num.wide { @if let Some(newest) = moment(error.newest_unix_us) { (view.exact_time(newest)) } }
                        }
                    }
                }
            }
            (parts::excerpt_note(ERRORS_MAX, errors.errors.len(), "reasons", &parts::message("`starling logs` has the others.")))
            @if is_recorded && view.may("Query") {
                p.more {
                    a href=(format!("{}?sql={}", view.link(&["query"]), encoded(&inputs_sql))) {
                        "Show the inputs of failed requests"
                    }
                }
            }
        }
        (missing_nodes_warning(errors.silent.iter().map(|silent| silent.node_id)))
    }
}

pub(crate) async fn page(page_request: PageRequest, Path(name): Path<String>) -> Page {
    let span = TimeRange::new(&page_request.view);
    let model = gather(&page_request.api, &name, span, &page_request.view).await?;
    page_request.page(&name, &show(&model, span, &page_request.view))
}

/// The numbers of the plots as a file.
pub(crate) async fn numbers(
    page_request: PageRequest,
    Path(name): Path<String>,
) -> Result<impl IntoResponse, PageError> {
    let series =
        page_request.api.series(plots::series_request(&name, TimeRange::new(&page_request.view))).await?;
    Ok(([(header::CONTENT_TYPE, "text/csv; charset=utf-8")], plots::csv(&series)))
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::{RequestError, SilentNode, Version};
    use starling_resources::tokens::Role;

    use super::*;

    fn model() -> Model {
        let version = Version { ordinal: 5, label: "v5".to_owned(), ..Version::default() };
        let error = RequestError {
            version: "v5".to_owned(),
            text: "idx=7 <b>&\"".to_owned(),
            requests: 19_970,
            newest_unix_us: 1_797_949_926_000_000,
            ..RequestError::default()
        };

        let finding = Finding {
            about: "alert errors".to_owned(),
            why: "errorRatio of <b>&\" is 2.3%".to_owned(),
            since_unix_us: Some(1_797_949_087_000_000),
            severity: "critical".to_owned(),
            ..Finding::default()
        };

        Model {
            model: admin::Model {
                name: "<b>&\"".to_owned(),
                versions: vec![version],
                ..admin::Model::default()
            },
            findings: Ok(vec![finding]),
            leaders_time: None,
            series: Ok(SeriesResponse { step_s: 60, missing: vec![1003], ..SeriesResponse::default() }),
            limits: Vec::new(),
            model_history: Ok(Arc::default()),
            errors: Ok(ListErrorsResponse {
                errors: vec![error],
                silent: vec![SilentNode { node_id: 1004, why: "it is silent".to_owned() }],
            }),
            log: LogData::default(),
            shadow_results: Vec::new(),
            traffic: Vec::new(),
            trial: sample::Trial::default(),
            is_recorded: true,
            has_factors: true,
            signals: Ok(Vec::new()),
        }
    }

    fn render(model: &Model, role: Role) -> String {
        let view = PageContext::for_test("/ui/models/eta?span=6h", role);
        show(model, TimeRange::new(&view), &view).into_string()
    }

    #[test]
    fn the_page_shows_problems_with_their_reasons_and_escapes_names() {
        let page = render(&model(), Role::Deployer);
        for part in [
            "<h1>&lt;b&gt;&amp;&quot;</h1>",
            "<a class=\"long\" href=\"../alerts/errors\">alert errors</a>: errorRatio of &lt;b&gt;&amp;&quot; is 2.3%, for 14 min",
            "<h2>The last 6 hours</h2>",
            "<a href=\"?span=6h\" aria-current=\"true\">6 h</a>",
            "unreachable node 1003",
            "<td class=\"long\">idx=7 &lt;b&gt;&amp;&quot;</td><td>v5</td><td class=\"num\">19\u{202f}970</td>",
            "unreachable node 1004",
            "Show the inputs of failed requests",
            "id=\"version-v5\"",
            "<section id=\"route\">",
            "<section id=\"try\">",
            "/quality\">Model quality</a>",
            "/drift\">Drift</a>",
            "Which inputs matter most",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        assert!(!page.contains("<b>&"), "{page}");
    }

    #[test]
    fn a_part_that_fails_leaves_the_others_alone() {
        let refused = || Status::unavailable("<b>no leader");
        let model = Model {
            series: Err(refused()),
            model_history: Err(refused()),
            errors: Err(refused()),
            ..model()
        };
        let page = render(&model, Role::Viewer);
        assert_eq!(page.matches("&lt;b&gt;no leader").count(), 3, "{page}");
        assert!(page.contains("id=\"version-v5\"") && page.contains("firing</span>"), "{page}");

        let page = render(&Model { findings: Err(refused()), ..model }, Role::Viewer);
        assert!(!page.contains("Nothing is failing") && page.matches("no leader").count() == 4, "{page}");
    }

    #[test]
    fn a_finding_that_a_firing_alert_shows_is_left_out() {
        let document = r#"{"kind": "Alert", "spec": {"when": {"signal": "errorRatio", "above": "1%"}}}"#;
        let alerts = [admin::Resource {
            name: "errors".to_owned(),
            document: document.to_owned(),
            ..Default::default()
        }];
        let finding = |about: &str, signal: &str, is_pending| Finding {
            about: about.to_owned(),
            signal: signal.to_owned(),
            subjects: vec!["model eta".to_owned()],
            is_pending,
            ..Finding::default()
        };
        for (is_pending, expected) in
            [(false, &["alert", "drift"][..]), (true, &["alert", "errorRatio", "drift"])]
        {
            let alert = finding("alert errors", "alert", is_pending);
            let all =
                [alert, finding("model eta", "errorRatio", false), finding("model eta", "drift", false)];
            assert_eq!(
                Vec::from_iter(without_repeats(&all, &alerts).into_iter().map(|it| it.signal)),
                expected
            );
        }
    }
}
