//! `/ui/models/{model}/versions/{label}`: a version's source, engine, signature, placement and errors.

use axum::extract::Path;
use maud::{Html, html};
use starling_proto::admin::{self, ListErrorsRequest, Tensor};
use tonic::Status;

use super::super::logs;
use super::history::{self, PushEvent};
use super::try_it::describe_type;
use super::{find, is_recorded, latest, reasons};
use crate::formatting::{size, weight};
use crate::frame::{Page, PageRequest};
use crate::parts::{self, Tone, command, state};
use crate::section::or_error;
use crate::view::PageContext;

pub(crate) async fn page(page_request: PageRequest, Path((name, label)): Path<(String, String)>) -> Page {
    let PageRequest { api, view } = &page_request;
    let model = find(api, &name).await?;
    let version = model.versions.iter().find(|version| version.label == label);
    let version =
        version.ok_or_else(|| Status::not_found(format!("model '{name}' has no version '{label}'")))?;
    let (past, errors, log, is_recorded, signals) = tokio::join!(
        history::gather(api, &model),
        api.list_errors(ListErrorsRequest { model: name.clone(), limit: 0 }),
        logs::for_model(api, &model, Some(version)),
        is_recorded(api, &name),
        latest::gather(api, &name),
    );

    let errors = errors.map(|mut errors| {
        errors.errors.retain(|error| error.version == label);
        errors
    });

    let pushed = past.ok().and_then(|past| past.pushes.get(&version.ordinal).cloned());
    let subject = format!("{name} {label}");
    let content = html! {
        div.lead {
            div {
                p.way {
                    a href=(view.link(&["models"])) { "Models" } " / "
                    a.long href=(view.link(&["models", &name])) { (name) } " /"
                }
                h1.long { (label) }
                @if version.phase == "failed" { p.long { (state(Tone::Error, "cannot be loaded")) " " (parts::message(&version.reason)) } }
                @for warning in &version.warnings { p.long { (state(Tone::Waits, "warning")) " " (parts::message(warning)) } }
            }
            (command(&format!("starling describe version {name} {label}")))
        }
        section {
            header { h2 { "Source and engine" } }
            (facts(&model, version, pushed.as_ref(), view))
            (or_error(&signals, |signals| latest::show(signals, &subject, &subject)))
        }
        section {
            header { h2 { "Inputs and outputs" } }
            div.halves { div { (tensors("Input", &version.inputs)) } div { (tensors("Output", &version.outputs)) } }
        }
        section {
            header { h2 { "Nodes" } }
            (nodes(version, view))
        }
        section {
            header { h2 { "Why requests fail" } }
            (or_error(&errors, |errors| reasons(errors, &name, is_recorded, view)))
        }
        (logs::model_section(&log, &name, view))
    };
    page_request.page(&subject, &content)
}

fn facts(
    model: &admin::Model,
    version: &admin::Version,
    pushed: Option<&PushEvent>,
    view: &PageContext,
) -> Html {
    let weights = model.route.iter().flat_map(|route| &route.weights);
    let share = weights
        .filter(|weighted| weighted.version == version.label)
        .map(|weighted| weighted.weight_ppm)
        .sum();

    let engine = match (version.engine.as_str(), version.packages.is_empty()) {
        ("", _) if version.loaded_on.is_empty() => "known once the version is loaded",
        ("", true) => "ONNX Runtime",
        ("", false) => "Python",
        (engine, _) => engine,
    };

    let row = |title: &str, value: Html| html! { tr { th scope="row" { (title) } td.long { (value) } } };
    html! {
        table { tbody {
            (row("Traffic", html! { (weight(share)) }))
            (row("Source", html! {
                @match &version.origin {
                    Some(origin) => { (origin.source) @if !origin.run.is_empty() { ", run " (origin.run) } }
                    None => "an upload",
                }
            }))
            @if let Some(push) = pushed { (row("Pushed", html! { (view.time_with_zone(push.at)) " by " (push.user()) })) }
            (row("Size", html! { (size(version.size_bytes)) }))
            (row("SHA-256", html! { code.long { (version.sha256) } }))
            (row("Engine", html! { (engine) }))
            @for packages in &version.packages { (row("Packages", html! { (packages) })) }
            @if !version.locked_packages.is_empty() { (row("Locked", html! { (version.locked_packages.join(", ")) })) }
            @for detail in &version.details { (row("Detail", html! { (detail) })) }
            @if !version.batching_notice.is_empty() { (row("Batching", html! { (version.batching_notice) })) }
        } }
    }
}

fn tensors(title: &str, tensors: &[Tensor]) -> Html {
    let axis = |length: &i64| if *length < 0 { "any".to_owned() } else { length.to_string() };
    html! {
        table {
            thead { tr { th scope="col" { (title) } th scope="col" { "Type" } th scope="col" { "Shape" } } }
            tbody {
                @for tensor in tensors {
                    tr {
                        th scope="row" { (parts::name(&tensor.name)) }
                        td { (describe_type(tensor)) " (" (tensor.datatype) ")" }
                        td { "[" (tensor.shape.iter().map(axis).collect::<Vec<_>>().join(", ")) "]" }
                    }
                }
            }
        }
    }
}

fn nodes(version: &admin::Version, view: &PageContext) -> Html {
    let link = |node: u64| html! { th scope="row" { a href=(view.link(&["nodes", &node.to_string()])) { "Node " (node) } } };
    html! {
        @if version.idle {
            p.soft { "The version is idle. The next request loads it." }
        } @else if version.loaded_on.is_empty() && version.missing_on.is_empty() {
            p.soft { "No node has loaded this version." }
        } @else {
            table { tbody {
                @for node in &version.loaded_on { tr { (link(*node)) td { "loaded" } } }
                @for absence in &version.missing_on {
                    tr {
                        (link(absence.node_id))
                        td.long { @if absence.reason.is_empty() { (state(Tone::Moves, "loading")) } @else { (state(Tone::Error, "not loaded")) " " (absence.reason) } }
                    }
                }
            } }
        }
    }
}
