//! Shows the route of a model: its weights with the form that changes them, its rules and its shadows.

use axum::extract::{Form, Path, Query};
use axum::response::{IntoResponse, Response};
use maud::{Html, html};
use starling_api::route_text;
use starling_proto::admin::{Model, Route, SetRouteRequest, ShadowTraffic, Version, WeightedVersion};
use starling_resources::percent::Percent;
use tonic::Status;
use uuid::Uuid;

use super::find;
use super::history::{ModelHistory, labelled};
use crate::formatting::{count, percent, weight};
use crate::frame::{PageError, PageRequest};
use crate::layout;
use crate::parts::{self, Tone, command, state};
use crate::view::PageContext;

/// Maximum number of versions with a weight field in the form. Versions with traffic get one even beyond this limit.
const FIELDS_MAX: usize = 8;
/// Prefix of the names of fields with the weight of a version.
pub(super) const WEIGHT: &str = "weight.";
/// URL parameters whose value is the Raft log index of the change that the user has just made.
pub(super) const ROLLED_BACK: &str = "rolled-back";
const CHANGED: &str = "changed";

type Fields = [(String, String)];

/// Describes a traffic split, such as `v5`, or `v4=90% v5=10%`.
pub(super) fn describe_split(weights: &[WeightedVersion]) -> String {
    match weights {
        [only] => only.version.clone(),
        _ => route_text::weights(weights),
    }
}

/// Describes which versions serve since when, and which did before.
pub(super) fn describe_serving_since(model: &Model, past: &ModelHistory, view: &PageContext) -> Option<Html> {
    let newest = past.changes.first()?;
    let weights = labelled(&newest.weights, model)?;
    let before = past.changes.get(1).and_then(|change| labelled(&change.weights, model));
    Some(html! {
        (describe_split(&weights)) @if weights.len() == 1 {
            " has served all requests"
            @if model.route.as_ref().is_some_and(|route| !route.rules.is_empty()) { " that match no rule" }
        }
        " since " (view.time(newest.at))
        @if let Some(before) = before { "; previously " (describe_split(&before)) }
    })
}

/// Confirms the change that led to this page, as far as the route shows it.
pub(super) fn confirmation(model: &Model, view: &PageContext) -> Option<Html> {
    let route = model.route.as_ref()?;
    let log_index_in = |parameter: &str| view.parameter(parameter).parse::<u64>().ok();
    let (index, done) = match log_index_in(ROLLED_BACK) {
        Some(index) => (index, "Rolled back"),
        None => (log_index_in(CHANGED)?, "Traffic split changed"),
    };
    let rules =
        route_text::remaining_rules(route, |label| route.weights.iter().all(|it| it.version != label));
    let now = match (route.weights.as_slice(), rules) {
        ([only], None) => format!("{} now serves all requests.", only.version),
        (weights, None) => format!("The traffic split is now {}.", route_text::weights(weights)),
        (weights, Some(rules)) => {
            format!("The traffic split is now {}, but {rules}.", route_text::weights(weights))
        }
    };
    Some(html! {
        p.notice.long #confirmation role="status" {
            // A fence holds back the `next` weights until the nodes are ready for them.
            @match route.fence.as_ref().filter(|fence| !fence.next.is_empty()) {
                Some(fence) => {
                    (state(Tone::Waits, "Pending")) " The switch to " (describe_split(&fence.next))
                    " takes effect when every node is ready for it."
                }
                // The epoch of a route is the log index of its last change.
                None if route.epoch == index => { (state(Tone::Passes, done)) " " (now) }
                None => { "The route has been updated since your change. " (now) }
            }
        }
    })
}

pub(super) fn change_command(model: &str, weights: &[WeightedVersion]) -> String {
    format!("starling route set {model} {}", route_text::weights(weights))
}

/// Weights, rules and shadows, and the form for other weights. `mirrored` has the results of the mirrored
/// requests.
pub(super) fn show(model: &Model, mirrored: &[ShadowTraffic], view: &PageContext) -> Html {
    let nothing = Route::default();
    let route = model.route.as_ref().unwrap_or(&nothing);

    let describe_agreement = |shadow: &str| {
        let shadow_traffic = mirrored.iter().filter(|mirrored| mirrored.version == shadow);
        let (compared, agreed) = shadow_traffic.fold((0, 0), |(compared, agreed), mirrored| {
            (compared + mirrored.compared, agreed + mirrored.agreed)
        });
        (compared > 0).then(|| {
            format!("{} of {} responses agree", percent(agreed as f64 / compared as f64), count(compared))
        })
    };

    html! {
        p {
            @if route.weights.is_empty() { "No version gets traffic." } @else { (route_text::weights(&route.weights)) }
        }
        @if !route.rules.is_empty() || !route.shadows.is_empty() {
            ul.plain.long {
                @for (number, rule) in (1..).zip(&route.rules) { li { (route_text::rule_line(number, rule)) } }
                @for shadow in &route.shadows {
                    li {
                        (route_text::shadow_line(shadow))
                        @if let Some(agreed) = describe_agreement(&shadow.version) { " " span.soft { (agreed) } }
                    }
                }
            }
        }
        @if let Some(fence) = &route.fence {
            p { (route_text::fence(fence.when_cut_off())) }
            @for line in route_text::waits_for(fence) { p.wait { "waits for " (line) } }
        }
        @if !route.owner.is_empty() {
            p { "The rollout " a href=(view.link(&["rollouts", &route.owner])) { (route.owner) } " controls the traffic split." }
        } @else if view.may("SetRoute") {
            (form(model, route, &[], view))
        } @else {
            p.soft.small { "Changing the traffic split requires the role deployer." }
        }
        (command(&change_command(&model.name, &route.weights)))
    }
}

/// `typed` has the fields of a form that was refused.
fn form(model: &Model, route: &Route, typed: &Fields, view: &PageContext) -> Html {
    let typed = |name: &str| typed.iter().find(|(known, _)| known == name).map(|(_, value)| value.clone());
    let share = |version: &Version| {
        let version_weights = route.weights.iter().filter(|one| one.version == version.label);
        version_weights.map(|one| one.weight_ppm).sum::<u32>()
    };
    let usable = model.versions.iter().rev().filter(|version| version.phase != "failed");
    let mut fields: Vec<(&Version, u32)> = usable.map(|version| (version, share(version))).collect();
    fields.sort_by_key(|(_, weight_ppm)| *weight_ppm == 0);
    let versions_with_traffic = fields.iter().filter(|(_, weight_ppm)| *weight_ppm > 0).count();
    fields.truncate(versions_with_traffic.max(FIELDS_MAX));

    html! {
        form.after #weights method="post" action=(view.link(&["models", &model.name, "route"])) {
            input type="hidden" name="request" value=(Uuid::now_v7());
            input type="hidden" name="epoch" value=(route.epoch);
            div.fields {
                @for (version, weight_ppm) in &fields {
                    label {
                        (version.label) " gets"
                        @let name = format!("{WEIGHT}{}", version.label);
                        input name=(name) inputmode="decimal"
                            value=(typed(&name).unwrap_or_else(|| weight(*weight_ppm)));
                    }
                }
                label { "another version" input name="other" placeholder="v7=10%" value=[typed("other")]; }
                label {
                    "even if its inputs differ" input type="checkbox" name="force" checked[typed("force").is_some()];
                }
            }
            p.actions.after { button { "Change traffic split" } }
        }
    }
}

/// Builds the request from the fields of a form. Weights come as `weight.v4` with a value such as `90%`, or as `other`
/// with a value such as `v7=10%`.
fn route_request(model: &str, fields: &Fields) -> Result<SetRouteRequest, Status> {
    let mut request = SetRouteRequest { model: model.to_owned(), ..SetRouteRequest::default() };
    for (name, value) in fields {
        let value = value.trim();
        let (version, share) = match name.as_str() {
            "request" => {
                request.request_id = value.to_owned();
                continue;
            }
            "epoch" => {
                let invalid = |_| Status::invalid_argument(format!("epoch: '{value}' is not an integer"));
                request.expected_epoch = value.parse().map_err(invalid)?;
                continue;
            }
            "force" => {
                request.force = true;
                continue;
            }
            "other" => value.split_once('=').unwrap_or((value, "")),
            name => (name.strip_prefix(WEIGHT).unwrap_or_default(), value),
        };

        // Skip unknown and blank fields. A version in `other` without a share is reported as an error below.
        if version.is_empty() || (share.is_empty() && name != "other") {
            continue;
        }

        let share: Percent =
            share.trim().parse().map_err(|error| Status::invalid_argument(format!("{version}: {error}")))?;
        if share.ppm() > 0 {
            let version = version.trim().to_owned();
            request.weights.push(WeightedVersion { version, weight_ppm: share.ppm() });
        }
    }

    Ok(request)
}

/// The form as the user sent it, with the reason why it was refused and the route as it is now.
fn refused(model: &Model, typed: &Fields, reason: &str, view: &PageContext) -> Html {
    let route = model.route.clone().unwrap_or_default();
    html! {
        div.lead { div {
            p.way {
                a href=(view.link(&["models"])) { "Models" } " / "
                a href=(view.link(&["models", &model.name])) { (model.name) } " /"
            }
            h1 { "Traffic split" }
            @if !route.weights.is_empty() { p.long { "Current split: " (route_text::weights(&route.weights)) } }
        } }
        p.notice.long role="alert" { (state(Tone::Error, "Error")) " " (parts::message(reason)) }
        (form(model, &route, typed, view))
    }
}

/// Takes the weights from the address, where the button "Roll back" has them, or from the form.
pub(crate) async fn set(
    page_request: PageRequest,
    Path(name): Path<String>,
    Query(mut fields): Query<Vec<(String, String)>>,
    Form(sent): Form<Vec<(String, String)>>,
) -> Result<Response, PageError> {
    let PageRequest { api, view } = &page_request;
    let is_rollback = !fields.is_empty();
    fields.extend(sent);
    let written = async { api.set_route(route_request(&name, &fields)?).await };
    match written.await {
        Ok(written) => {
            let mut page = view.link(&["models", &name]);
            if written.changed {
                let done = if is_rollback { ROLLED_BACK } else { CHANGED };
                page = format!("{page}?{done}={}", written.log_index);
            }
            page_request.done(&page, &written.notice).await
        }
        Err(status) if is_rollback => Err(status.into()),
        Err(status) => {
            let content = refused(&find(api, &name).await?, &fields, status.message(), view);
            let code = PageError::from(status).into_response().status();
            Ok((code, layout::page(view, &name, false, &content)).into_response())
        }
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use starling_proto::admin::{Finding, Rollback, RouteRule};
    use starling_resources::tokens::Role;

    use super::super::history::RouteChange;
    use super::super::rollback;
    use super::*;

    fn weighted(version: &str, weight_ppm: u32) -> WeightedVersion {
        WeightedVersion { version: version.to_owned(), weight_ppm }
    }

    fn model(weights: Vec<WeightedVersion>) -> Model {
        let version = |ordinal, label: &str| Version {
            ordinal,
            label: label.to_owned(),
            phase: "ready".to_owned(),
            loaded_on: vec![1001, 1002],
            ..Version::default()
        };
        Model {
            name: "<b>&\"".to_owned(),
            versions: vec![version(4, "v4"), version(5, "v5")],
            route: Some(Route { epoch: 1842, weights, ..Route::default() }),
            rollback: Some(Rollback { version: "v4".to_owned(), ..Rollback::default() }),
            ..Model::default()
        }
    }

    fn past() -> ModelHistory {
        let change = |at: &str, weights| RouteChange {
            at: at.parse::<Timestamp>().unwrap(),
            weights,
            is_rollout_step: false,
        };
        let changes = vec![
            change("2026-12-22T14:16:00Z", vec![(5, 1_000_000)]),
            change("2026-12-02T14:16:00Z", vec![(4, 1_000_000)]),
        ];
        ModelHistory { changes, ..ModelHistory::default() }
    }

    fn view(role: Role) -> PageContext {
        PageContext::for_test("/ui/models/eta", role)
    }

    #[test]
    fn one_button_leads_back_to_who_answered_before() {
        let model = model(vec![weighted("v5", 1_000_000)]);
        let message = describe_serving_since(&model, &past(), &view(Role::Viewer)).unwrap().into_string();
        assert!(
            message.starts_with("v5 has served all requests since <time")
                && message.ends_with("previously v4"),
            "{message}"
        );
        let offered = rollback::offer(&model, &past(), &[], &view(Role::Deployer)).unwrap().into_string();
        for part in [
            ">Roll back to v4</button>",
            "action=\"../models/%3Cb%3E%26%22/route?weight.v4=100%25\"",
            "<input type=\"hidden\" name=\"epoch\" value=\"1842\">",
            "starling route set &lt;b&gt;&amp;&quot; v4=100%",
            "still loaded on 2 nodes",
        ] {
            assert!(offered.contains(part), "{part}: {offered}");
        }
        let offered = rollback::offer(&model, &past(), &[], &view(Role::Viewer)).unwrap().into_string();
        assert!(offered.contains("requires the role deployer") && !offered.contains("<form"), "{offered}");
    }

    #[test]
    fn the_button_restores_a_lasting_split_unless_one_of_its_versions_fails() {
        let mut model = model(vec![weighted("v5", 1_000_000)]);
        model.versions.insert(0, Version { ordinal: 3, label: "v3".to_owned(), ..Version::default() });
        let mut past = past();
        past.changes[1].weights = vec![(3, 300_000), (4, 700_000)];
        for (failing, expected) in [(vec![], "v3=30% v4=70%"), (vec!["v4".to_owned()], "v3")] {
            model.rollback = Some(Rollback { version: "v3".to_owned(), failing, ..Rollback::default() });
            let offered = rollback::offer(&model, &past, &[], &view(Role::Deployer)).unwrap().into_string();
            assert!(offered.contains(&format!("Roll back from v5 to {expected}?")), "{offered}");
        }
    }

    #[test]
    fn nobody_goes_back_to_a_version_that_is_gone_or_past_a_rollout() {
        let serving = model(vec![weighted("v5", 1_000_000)]);
        let offered = |model: &Model| {
            rollback::offer(model, &past(), &[], &view(Role::Deployer)).map(Html::into_string)
        };
        let message = offered(&Model { rollback: None, ..serving.clone() }).unwrap();
        assert!(
            message.contains("No rollback: the other versions fail") && !message.contains("<button"),
            "{message}"
        );
        let mut owned = serving;
        owned.route.as_mut().unwrap().owner = "eta-v5".to_owned();
        assert!(offered(&owned).is_none());
    }

    #[test]
    fn a_lost_version_is_not_offered_and_one_with_an_alert_only_with_a_warning() {
        let mut model = model(vec![weighted("v5", 1_000_000)]);
        let offered = |model: &Model, findings| {
            rollback::offer(model, &past(), findings, &view(Role::Deployer)).unwrap().into_string()
        };
        let about = |label| Finding {
            about: "alert errors".to_owned(),
            subjects: vec![
                "version other v4".to_owned(),
                format!("segment {} {label} city=Rome", model.name),
            ],
            ..Finding::default()
        };
        let of_target = [about("v4")];
        let of_live = [about("v5")];
        let message = offered(&model, &of_target);
        assert!(message.contains("Alert errors is firing for v4.") && !message.contains("main"), "{message}");
        let message = offered(&model, &of_live);
        assert!(!message.contains("Alert") && message.contains("main"), "{message}");
        model.rollback = Some(Rollback {
            version: "v4".to_owned(),
            availability: starling_api::rollback::LOST.to_owned(),
            reason: "its file is gone".to_owned(),
            ..Default::default()
        });
        let message = offered(&model, &[]);
        assert!(
            message.contains("No rollback to v4: its file is gone.") && !message.contains("<button"),
            "{message}"
        );
    }

    #[test]
    fn a_change_is_confirmed_only_as_far_as_the_route_shows_it() {
        let model = model(vec![weighted("v4", 1_000_000)]);
        let message = |query: &str| {
            let view = PageContext::for_test(&format!("/ui/models/eta{query}"), Role::Deployer);
            confirmation(&model, &view).map(Html::into_string).unwrap_or_default()
        };
        assert!(message("?rolled-back=1842").contains("Rolled back</span> v4 now serves all requests."));
        assert!(message("?rolled-back=1800").contains("updated since your change"));
        assert_eq!(message(""), "");
    }

    #[test]
    fn the_route_is_described_and_has_a_field_for_each_version() {
        let mut model = model(vec![weighted("v4", 900_000), weighted("v5", 100_000)]);
        let rule = RouteRule {
            name: "<b>&\"".to_owned(),
            portion_ppm: 1_000_000,
            version: "v5".to_owned(),
            ..RouteRule::default()
        };
        model.route.as_mut().unwrap().rules.push(rule);
        let html = show(&model, &[], &view(Role::Deployer)).into_string();
        for part in [
            "<p>v4=90% v5=10%</p>",
            "rule 1 &lt;b&gt;&amp;&quot;: everything -&gt; v5",
            "name=\"weight.v4\" inputmode=\"decimal\" value=\"90%\"",
            "name=\"epoch\" value=\"1842\"",
        ] {
            assert!(html.contains(part), "{part}: {html}");
        }
        let html = show(&model, &[], &view(Role::Viewer)).into_string();
        assert!(html.contains("requires the role deployer") && !html.contains("<form"), "{html}");
    }

    #[test]
    fn the_fields_of_a_form_are_weights() {
        let read = |fields: &[(&str, &str)]| {
            let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
            route_request("eta", &fields.iter().map(owned).collect::<Vec<_>>())
        };
        let fields = [
            ("weight.v4", "87.5%"),
            ("weight.v5", " 0 "),
            ("weight.v3", ""),
            ("other", "v7=12.5"),
            ("epoch", "1842"),
            ("request", "r"),
            ("force", "on"),
        ];
        let expected = SetRouteRequest {
            model: "eta".to_owned(),
            weights: vec![weighted("v4", 875_000), weighted("v7", 125_000)],
            request_id: "r".to_owned(),
            expected_epoch: 1842,
            force: true,
            allow_unavailable: false,
        };
        assert_eq!(read(&fields).unwrap(), expected);
        assert!(read(&[("other", "")]).unwrap().weights.is_empty());
        for invalid in [("weight.v4", "much"), ("other", "v7"), ("epoch", "new")] {
            assert!(read(&[invalid]).is_err(), "{invalid:?}");
        }
    }
}
