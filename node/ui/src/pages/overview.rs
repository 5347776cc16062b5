//! `/ui/`: current problems, recent changes, running work, models and nodes. An empty cluster shows the first
//! steps.

use jiff::Timestamp;
use maud::{Html, html};
use starling_api::deliveries::event_text;
use starling_monitoring::alerts::Signal;
use starling_proto::admin::{Change, EventRecord, Finding};
use tonic::Status;

use super::models::ModelRow;
use super::nodes::NodeRow;
use super::resources::{JOBS, ResourceRow};
use super::rollouts::RolloutRow;
use super::silences::{self, SILENCED, SilenceRow};
use super::{models, nodes, resources, rollouts};
use crate::admin_client::AdminApi;
use crate::formatting::{count_with_noun, duration, moment, number};
use crate::frame::{Page, PageRequest};
use crate::parts::{Tone, command, excerpt_note, heading, message, state};
use crate::subject;
use crate::view::PageContext;

/// Maximum number of models, nodes and events on this page. Their own pages have all of them.
const DISPLAYED_MAX: usize = 8;
/// Maximum number of findings on this page. `starling status -o wide` has all of them.
const FINDINGS_MAX: usize = 20;

#[derive(Debug, Default)]
struct Overview {
    findings: Vec<Finding>,
    silences: Vec<SilenceRow>,
    /// The models with a column that has drifted. Drift is a finding only if an alert watches it, because some
    /// columns, such as dates, always drift.
    drifted: Vec<String>,
    /// Current time by the leader's clock, which the times of findings also use.
    leaders_time: Option<Timestamp>,
    models_count: usize,
    per_second: Option<f64>,
    /// The newest first.
    changes: Vec<EventRecord>,
    /// Rollouts and jobs that are under way.
    rollouts: Vec<RolloutRow>,
    jobs: Vec<ResourceRow>,
    /// The models with the most requests.
    models: Vec<ModelRow>,
    nodes: Vec<NodeRow>,
    /// The reason why the findings are not available.
    problem: Option<String>,
    /// The reason why other parts are missing.
    missing: Vec<String>,
}

/// Fails only if the nodes cannot be listed. Other parts that cannot be fetched are listed as missing.
async fn gather(api: &AdminApi) -> Result<Overview, Status> {
    let (overview, events, routes, signals, nodes, rollouts, jobs, silences) = tokio::join!(
        api.overview(),
        api.newest_events(),
        api.list_routes(),
        api.signals_of_models(),
        nodes::gather(api),
        rollouts::gather(api),
        resources::gather(api, &JOBS),
        silences::gather(api, Timestamp::now()),
    );
    let nodes = nodes?;

    let mut missing = Vec::new();
    let events = or_missing(&mut missing, "recent changes", events);
    let routes = or_missing(&mut missing, "the models", routes);
    let rollouts = or_missing(&mut missing, "rollouts", rollouts);
    let jobs = or_missing(&mut missing, "jobs", jobs);

    let mut models: Vec<ModelRow> = routes.routes.iter().map(ModelRow::from).collect();
    let mut drifted = Vec::new();
    if let Ok(signals) = signals {
        let drifts =
            signals.signals.iter().filter(|it| it.signal == Signal::Drift.name() && it.value > Some(0.0));
        drifted.extend(drifts.map(|drift| drift.name.clone()));
        models::add_signals(&mut models, &signals);
    }

    models.sort_by(|one, other| {
        let load = |model: &ModelRow| (model.per_second.unwrap_or_default(), model.requests as f64);
        load(other).partial_cmp(&load(one)).unwrap_or(std::cmp::Ordering::Equal)
    });

    let known = overview.as_deref().ok();
    Ok(Overview {
        findings: known.map(|known| known.findings.clone()).unwrap_or_default(),
        silences: silences.unwrap_or_default(),
        leaders_time: known.and_then(|known| known.leader_unix_us).and_then(moment),
        models_count: known.map_or(models.len(), |known| known.models as usize),
        per_second: known.and_then(|known| known.requests_per_second),
        changes: events.iter().filter(|event| is_notable(event)).take(DISPLAYED_MAX).cloned().collect(),
        rollouts: rollouts.into_iter().filter(|rollout| !rollout.is_over()).collect(),
        jobs: jobs.into_iter().filter(|job| ["running", "waiting"].contains(&&*job.status.state)).collect(),
        drifted,
        models,
        nodes,
        problem: overview.as_ref().err().map(|status| status.message().to_owned()),
        missing,
    })
}

fn or_missing<T: Default>(missing: &mut Vec<String>, what: &str, answer: Result<T, Status>) -> T {
    answer.unwrap_or_else(|status| {
        missing.push(format!("{what}: {}", status.message()));
        T::default()
    })
}

/// Whether the event is worth showing. Bandits and controllers change something all the time.
fn is_notable(event: &EventRecord) -> bool {
    !["CheckpointTaken", "RolloutPublished"].contains(&event.kind.as_str()) && !event.is_internal
}

/// Summarizes the health of the cluster in one sentence.
fn verdict(overview: &Overview) -> String {
    match (overview.findings.len(), overview.models_count) {
        _ if overview.problem.is_some() => "The state of the cluster is unknown".to_owned(),
        (0, 0) => "Nothing is wrong, and there are no models yet".to_owned(),
        (0, _) => match overview.drifted.len() {
            0 => "Nothing is wrong".to_owned(),
            1 => "Nothing is failing, but 1 model has drifted".to_owned(),
            count => format!("Nothing is failing, but {count} models have drifted"),
        },
        (1, _) => "1 item needs attention".to_owned(),
        (count, _) => format!("{count} items need attention"),
    }
}

fn show(overview: &Overview, view: &PageContext) -> Html {
    let nodes = count_with_noun(overview.nodes.len(), "node");
    let alive = overview.nodes.iter().filter(|node| node.is_alive).count();
    let models = count_with_noun(overview.models_count, "model");
    let now = overview.leaders_time.unwrap_or(view.now);
    html! {
        div.lead {
            div {
                div role="status" { h1 { (verdict(overview)) } }
                p {
                    (alive) " of " (nodes) " alive, " (models)
                    @if let Some(rate) = overview.per_second { ", " (number(rate)) " requests per second" }
                }
                @if !overview.drifted.is_empty() { (drift_links(&overview.drifted, view)) }
                @if let Some(problem) = &overview.problem { p.long { (problem) } }
                @for missing in &overview.missing { p.long { "Could not load " (missing) } }
            }
            (command("starling status"))
        }
        @if !overview.findings.is_empty() {
            ol.findings {
                @for found in overview.findings.iter().take(FINDINGS_MAX) { (finding(found, &overview.silences, now, view)) }
            }
            (excerpt_note(FINDINGS_MAX, overview.findings.len(), "items", &message("`starling status -o wide` lists all of them.")))
        }
        @if overview.models_count == 0 && overview.problem.is_none() {
            (first_steps(overview.nodes.len()))
        } @else {
            (parts(overview, view))
        }
    }
}

fn drift_links(models: &[String], view: &PageContext) -> Html {
    let address = |model: &str| {
        if view.may("Query") { view.link(&["models", model, "drift"]) } else { view.link(&["models", model]) }
    };
    html! {
        p.long {
            "Drift in "
            @for (index, model) in models.iter().take(DISPLAYED_MAX).enumerate() {
                @if index > 0 { ", " }
                a href=(address(model)) { (model) }
            }
            @if models.len() > DISPLAYED_MAX { " and " (models.len() - DISPLAYED_MAX) " more" }
        }
    }
}

fn state_label(finding: &Finding) -> (Tone, &'static str) {
    match finding.signal.as_str() {
        "alert" if finding.is_pending => (Tone::Waits, "pending"),
        "alert" if finding.severity == "info" => (Tone::Waits, "firing"),
        "alert" => (Tone::Error, "firing"),
        "nodeDown" => (Tone::Error, "down"),
        "linkDown" => (Tone::Error, "link down"),
        "nodeTooOld" => (Tone::Error, "too old"),
        "quorumLost" => (Tone::Error, "no quorum"),
        "rolloutHeld" => (Tone::Waits, "waiting"),
        "alertCannotFire" => (Tone::Waits, "inactive"),
        "diskFree" | "memory" => (Tone::Full, "full"),
        "tokenExpiring" => (Tone::Waits, "expiring"),
        "jobLate" => (Tone::Waits, "late"),
        _ => (Tone::Error, "failing"),
    }
}

fn finding(found: &Finding, silences: &[SilenceRow], now: Timestamp, view: &PageContext) -> Html {
    let Finding { signal, about, kind, name, severity, .. } = found;
    let (tone, word) =
        if silences::covers_finding(silences, found) { (Tone::Waits, SILENCED) } else { state_label(found) };
    let about_kind = about.split(' ').next().unwrap_or_default();
    let since = found.since_unix_us.and_then(moment);
    html! {
        li id=(format!("{signal}-{}", about.replace(' ', "-"))) {
            (state(tone, word))
            div.what {
                h2 {
                    (subject::link(about, view))
                    // If `about` is an alert, `kind` and `name` identify the object for which it fires.
                    @if kind != about_kind && !name.is_empty() {
                        " for " (subject::link(&format!("{kind} {name}"), view))
                    }
                }
                p.long { (message(subject::reason(found))) }
                @if let Some(Change { unix_us, words, .. }) = &found.change {
                    p.soft.long {
                        @if let Some((since, at)) = since.zip(moment(*unix_us)) {
                            (duration(since.duration_since(at))) " before it began: "
                        }
                        (words)
                    }
                }
            }
            span.since {
                @if let Some(since) = since { (duration(now.duration_since(since))) " " }
                span.small { (severity) }
            }
            (command(&found.command))
        }
    }
}

fn parts(overview: &Overview, view: &PageContext) -> Html {
    let is_busy = !overview.rollouts.is_empty() || !overview.jobs.is_empty();
    let has_changes = !overview.changes.is_empty();
    let models = &overview.models[..overview.models.len().min(DISPLAYED_MAX)];
    let nodes = &overview.nodes[..overview.nodes.len().min(DISPLAYED_MAX)];
    html! {
        div.split[is_busy || has_changes] {
            @if is_busy || has_changes {
                aside {
                    @if has_changes {
                        section {
                            (heading("Recent changes", "starling events --newest 20"))
                            (recent_changes(&overview.changes, view))
                        }
                    }
                    @if is_busy { section { header { h2 { "In progress" } } (under_way(overview, view)) } }
                }
            }
            div {
                section {
                    (heading("Models", "starling get routes"))
                    (models::TABLE.excerpt(models, view))
                    (crate::usage::estimate_note(models.iter().map(|model| &model.usage)))
                    p.more {
                        a href=(view.link(&["models"])) { "All " (count_with_noun(overview.models_count, "model")) }
                    }
                }
                section {
                    (heading("Nodes", "starling get nodes"))
                    (nodes::TABLE.excerpt(nodes, view))
                    @if overview.nodes.len() > DISPLAYED_MAX {
                        p.more {
                            a href=(view.link(&["nodes"])) { "All " (count_with_noun(overview.nodes.len(), "node")) }
                        }
                    }
                }
            }
        }
    }
}

fn recent_changes(changes: &[EventRecord], view: &PageContext) -> Html {
    html! {
        ol.events {
            @for event in changes {
                @let about = event.about.first().map_or("", String::as_str);
                li id=(format!("e-{}", event.log_index)) {
                    @match moment(event.wall_time_us) {
                        Some(at) => { (view.time(at)) }
                        None => { span {} }
                    }
                    span.long {
                        (subject::link_to_object(about, &event_text(&event.words), view)) " " span.soft { (event.principal) }
                    }
                }
            }
        }
    }
}

fn under_way(overview: &Overview, view: &PageContext) -> Html {
    html! {
        ul.under {
            @for rollout in overview.rollouts.iter().take(DISPLAYED_MAX) {
                li id=(format!("rollout-{}", rollout.name)) {
                    div {
                        (rollouts::link(rollout, view))
                        @if rollout.stages > 1 { span.soft { (rollout.stage) " of " (rollout.stages) } }
                    }
                    @if rollout.stages > 1 {
                        progress max=(rollout.stages) value=(rollout.stage)
                            aria-label=(format!("stage {} of {}", rollout.stage, rollout.stages)) {}
                    }
                }
            }
            @for job in overview.jobs.iter().take(DISPLAYED_MAX) {
                li id=(format!("job-{}", job.name)) {
                    div { (resources::link(job, view)) span.soft { (job.status.state) } }
                    p.soft.small.long { (job.summary) }
                }
            }
        }
        (excerpt_note(DISPLAYED_MAX, overview.rollouts.len(), "rollouts", &html! { a href=(view.link(&["rollouts"])) { "All rollouts" } }))
        (excerpt_note(DISPLAYED_MAX, overview.jobs.len(), "jobs", &html! { a href=(view.link(&["jobs"])) { "All jobs" } }))
    }
}

fn first_steps(nodes: usize) -> Html {
    html! {
        ol.begin {
            li {
                h2 { "Push a model" }
                p { "Any ONNX file, such as one exported from scikit-learn or Hugging Face." }
                (command("starling model push digits digits-v1.onnx"))
            }
            li {
                h2 { "Send a request" }
                p { "Use any client of the Open Inference Protocol. This command shows an example request." }
                (command("starling describe model digits"))
            }
            @if nodes < 3 {
                li {
                    h2 { "Add more nodes" }
                    p { "A cluster of three nodes survives the loss of one." }
                    (command("starling serve --host 10.0.0.2 --secret-file secret --join 10.0.0.1:8003"))
                }
            }
            li {
                h2 { "Set up alerts" }
                p { "An alert has a metric, a threshold and contacts to notify." }
                (command("starling apply -f alerts.yaml"))
            }
        }
    }
}

pub(crate) async fn page(page_request: PageRequest) -> Page {
    let mut overview = gather(&page_request.api).await?;
    let visible = overview.models.len().min(DISPLAYED_MAX);
    models::add_series(&page_request.api, &page_request.view, &mut overview.models[..visible]).await;
    page_request.page(&verdict(&overview), &show(&overview, &page_request.view))
}

#[cfg(test)]
mod tests {
    use starling_resources::tokens::Role;

    use super::*;

    fn render(overview: &Overview) -> String {
        show(overview, &PageContext::for_test("/ui/", Role::Viewer)).into_string()
    }

    fn unix_us(time: &str) -> u64 {
        let at: Timestamp = format!("2026-12-22T{time}:00Z").parse().unwrap();
        at.as_microsecond().try_into().unwrap()
    }

    fn found(signal: &str, kind: &str, name: &str) -> Finding {
        Finding {
            signal: signal.into(),
            about: format!("{kind} {name}"),
            kind: kind.into(),
            name: name.into(),
            why: "errorRatio is 2%".into(),
            command: "starling describe model eta".into(),
            severity: "warning".into(),
            ..Finding::default()
        }
    }

    #[test]
    fn a_finding_shows_its_start_and_the_preceding_change_and_links_to_its_page() {
        let change =
            Change { unix_us: unix_us("14:16"), words: "eta: v5 gets 100%, <b>&\"".into(), log_index: 7 };
        let alert = Finding {
            about: "alert errors".into(),
            severity: "critical".into(),
            since_unix_us: Some(unix_us("14:18")),
            change: Some(change),
            ..found("alert", "model", "<b>&\"")
        };
        let findings = vec![alert, found("versionNotServed", "version", "eta v5")];
        let page = render(&Overview { findings, models_count: 1, ..Overview::default() });
        for part in [
            "<h1>2 items need attention</h1>",
            "<a class=\"long\" href=\"./alerts/errors\">alert errors</a> for ",
            "<a class=\"long\" href=\"./models/%3Cb%3E%26%22\">model &lt;b&gt;&amp;&quot;</a>",
            "<p class=\"soft long\">2 min before it began: eta: v5 gets 100%, &lt;b&gt;&amp;&quot;</p>",
            "<span class=\"since\">14 min <span class=\"small\">critical</span></span>",
            "<a class=\"long\" href=\"./models/eta\">version eta v5</a>",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
    }

    #[test]
    fn what_changed_leads_to_what_it_is_about() {
        let event = |log_index, kind: &str, words: &str, about: &[&str]| EventRecord {
            log_index,
            kind: kind.into(),
            words: words.into(),
            about: about.iter().map(|about| (*about).to_owned()).collect(),
            wall_time_us: unix_us("14:16"),
            principal: "token:<b>".into(),
            ..EventRecord::default()
        };

        let changes = vec![
            event(9, "RolloutHeld", "rollout fraud-v9: held", &["rollout/fraud-v9", "model/fraud"]),
            event(8, "FeatureLevelRaised", "feature level 9 is in force", &["cluster"]),
        ];

        let noise = [
            event(7, "CheckpointTaken", "every node noted the digest of its state", &["cluster"]),
            EventRecord {
                is_internal: true,
                ..event(6, "ResourceDetailsSet", "alert errors: notes of its controller", &["alert/errors"])
            },
        ];
        assert_eq!(
            changes.iter().chain(&noise).map(is_notable).collect::<Vec<_>>(),
            [true, true, false, false]
        );

        let page = render(&Overview { changes, models_count: 1, ..Overview::default() });
        for part in [
            "<li id=\"e-9\"><time datetime=\"2026-12-22T14:16:00Z\">14:16</time><span class=\"long\">",
            "<a class=\"long\" href=\"./rollouts/fraud-v9\">rollout fraud-v9: held</a> <span class=\"soft\">token:&lt;b&gt;</span>",
            "<span class=\"long\">feature level 9 is in force ",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
    }

    #[test]
    fn an_unavailable_part_is_named_and_the_rest_is_rendered() {
        let overview = Overview {
            problem: Some("there is no leader".into()),
            missing: vec!["jobs: <b>".into()],
            nodes: vec![NodeRow { id: "1001".into(), is_alive: true, ..NodeRow::default() }],
            ..Overview::default()
        };
        let page = render(&overview);
        for part in [
            "The state of the cluster is unknown",
            "there is no leader",
            "Could not load jobs: &lt;b&gt;",
            "1001</a>",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        assert!(!page.contains("Push a model"), "{page}");
    }

    #[test]
    fn an_empty_cluster_shows_the_first_steps() {
        let overview = Overview { nodes: vec![NodeRow::default()], ..Overview::default() };
        let page = render(&overview);
        assert!(page.contains("no models yet") && page.contains("Add more nodes"), "{page}");
        assert!(!render(&Overview { models_count: 1, ..overview }).contains("Push a model"));
    }

    #[test]
    fn drift_is_named_although_nothing_fails() {
        let overview = Overview { models_count: 2, drifted: vec!["eta".to_owned()], ..Overview::default() };
        let page = show(&overview, &PageContext::for_test("/ui/", Role::Admin)).into_string();
        assert!(page.contains("Nothing is failing, but 1 model has drifted"), "{page}");
        assert!(page.contains("models/eta/drift\">eta</a>"), "{page}");
    }
}
