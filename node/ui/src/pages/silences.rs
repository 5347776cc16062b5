//! Lists silences, with actions to add and end them. A silence mutes an alert's notifications for a time.

use axum::extract::{Form, Path};
use axum::response::IntoResponse;
use http::StatusCode;
use jiff::{Timestamp, Unit};
use maud::{Html, html};
use serde::Deserialize;
use starling_monitoring::alerts::{Silence, matches_pattern};
use starling_proto::admin::{
    DeleteResourceRequest, Finding, GetResourceRequest, PutResourceRequest, Resource,
};
use starling_resources::{Kind, duration};
use tonic::{Code, Status};
use uuid::Uuid;

use super::resources::{ResourceRow, render_state};
use crate::action::{ActionResult, PageAction};
use crate::admin_client::AdminApi;
use crate::frame::PageRequest;
use crate::table::{ColumnDef, HtmlTable, SortKey};
use crate::view::PageContext;
use crate::{layout, subject};

/// The state that pages show for a firing alert that a silence covers.
pub(super) const SILENCED: &str = "silenced";

/// Durations of a silence, each as a command argument and as a label.
const SILENCE_DURATIONS: [(&str, &str); 5] =
    [("1h", "an hour"), ("4h", "4 hours"), ("12h", "12 hours"), ("1d", "a day"), ("7d", "a week")];

#[derive(Debug, PartialEq)]
pub(super) struct SilenceRow {
    resource: ResourceRow,
    uid: u64,
    revision: u64,
    silence: Silence,
    until: Timestamp,
    /// Current time by the leader's clock, which ends silences.
    now: Timestamp,
}

pub(super) const TABLE: HtmlTable<'static, SilenceRow> =
    HtmlTable { kind: "resource", columns: &COLUMNS, name: |row| &row.resource.name };

const COLUMNS: [ColumnDef<SilenceRow>; 3] = [
    ColumnDef {
        title: "Silence",
        class: "",
        key: |row| SortKey::Text(row.resource.name.clone()),
        cell: |row, view| {
            let Silence { alert, only, comment, .. } = &row.silence;
            Some(html! { span.long {
                @if alert.contains('*') { (alert) } @else { a href=(view.link(&["alerts", alert])) { (alert) } }
                @if let Some(only) = only { " for " (only) }
                @if !comment.is_empty() { br; span.small.soft { (comment) } }
                @if row.is_active() && row.has_no_effect() { br; (render_state(&row.resource)) }
            } })
        },
    },
    ColumnDef {
        title: "Until",
        class: "num",
        key: |row| SortKey::Text(row.until.to_string()),
        cell: |row, view| {
            Some(html! { (view.time(row.until)) @if !row.is_active() { br; span.soft { "expired" } } })
        },
    },
    ColumnDef {
        title: "",
        class: "num",
        key: |_| SortKey::Nothing,
        cell: |row, view| {
            let to = view.link(&["resources", Silence::PLURAL, &row.resource.name, "end"]);
            (row.is_active() && view.may("DeleteResource"))
                .then(|| PageAction { button: "End", ..row.end(to) }.offer(view))
        },
    },
];

impl SilenceRow {
    fn new(resource: Resource, now: Timestamp) -> Option<Self> {
        let silence: Silence = starling_resources::document::spec(&resource.document)?;
        let until = silence.until.parse().ok()?;
        let Resource { uid, revision, .. } = resource;
        Some(Self {
            resource: ResourceRow::new(resource, Silence::PLURAL),
            uid,
            revision,
            silence,
            until,
            now,
        })
    }

    fn is_active(&self) -> bool {
        self.now < self.until
    }

    fn is_active_for(&self, alert: &str) -> bool {
        self.is_active() && matches_pattern(&self.silence.alert, alert)
    }

    /// The server gives a silence a status only if it matches nothing.
    fn has_no_effect(&self) -> bool {
        !self.resource.status.state.is_empty()
    }

    /// Returns a text such as `errors for churn until 15:00: moving`.
    fn describe(&self, view: &PageContext) -> Html {
        let Silence { alert, only, comment, .. } = &self.silence;
        html! {
            (alert) @if let Some(only) = only { " for " (only) }
            " until " (view.time(self.until))
            @if !comment.is_empty() { ": " (comment) }
        }
    }

    fn end(&self, to: String) -> PageAction<'static> {
        let name = &self.resource.name;
        PageAction {
            id: format!("end-{name}"),
            call: "DeleteResource",
            to,
            button: "End silence",
            class: "",
            question: format!("End the silence of {}?", self.silence.alert),
            effect: "If the alert is firing, the notifications that the silence has held back are sent now. \
                     Contacts that were already notified get their next reminder when it is due.",
            command: format!("starling delete silence {name}"),
            seen: Some(("uid", self.uid)),
        }
    }
}

/// Returns all silences, the active ones first. This node's `now` counts only if the leader's time is not known.
pub(super) async fn gather(api: &AdminApi, now: Timestamp) -> Result<Vec<SilenceRow>, Status> {
    let now = api.leaders_time().await.unwrap_or(now);
    let all = api.all_resources(Silence::NAME).await?;
    let mut rows = Vec::from_iter(all.into_iter().filter_map(|silence| SilenceRow::new(silence, now)));
    rows.sort_by_key(|row| !row.is_active());
    Ok(rows)
}

/// Whether a silence covers the alert for this subject, such as `model eta`.
pub(super) fn covers(silences: &[SilenceRow], alert: &str, about: &str) -> bool {
    silences.iter().any(|row| row.silence.covers(alert, about, row.now))
}

/// Whether the finding is a firing alert that is silenced for all of its subjects.
pub(super) fn covers_finding(silences: &[SilenceRow], finding: &Finding) -> bool {
    finding.about.strip_prefix("alert ").is_some_and(|alert| {
        !finding.is_pending && subject::subjects(finding).iter().all(|about| covers(silences, alert, about))
    })
}

/// Lists the active silences of an alert.
pub(super) fn list(alert: &str, silences: &[SilenceRow], view: &PageContext) -> Html {
    let active = Vec::from_iter(silences.iter().filter(|row| row.is_active_for(alert)));
    html! {
        @if !active.is_empty() {
            section #silences {
                header { h2 { "Silences" } }
                ul.under {
                    @for row in active {
                        @let name = &row.resource.name;
                        li id=(format!("silence-{name}")) {
                            div {
                                span.long {
                                    @if row.has_no_effect() {
                                        (row.describe(view)) br; (render_state(&row.resource))
                                    } @else {
                                        "No notifications of " (row.describe(view))
                                    }
                                }
                                (row.end(view.link(&["alerts", alert, "silences", name, "end"])).offer(view))
                            }
                        }
                    }
                }
            }
        }
    }
}

/// Offers to silence the alert. `subjects` are what it fires for.
pub(super) fn offer<'a>(
    alert: &str,
    subjects: impl Iterator<Item = &'a str>,
    silences: &[SilenceRow],
    view: &PageContext,
) -> Html {
    let name = Silence::generated_name(alert, None);
    let replaced = silences.iter().find(|row| row.is_active() && row.resource.name == name);
    let action = PageAction {
        id: "silence".to_owned(),
        // `admin/resource_permissions.rs` lets deployers write silences.
        call: "PutResource",
        to: view.link(&["alerts", alert, "silence"]),
        button: "Silence",
        class: "main",
        question: format!("Silence alert {alert}?"),
        effect: "It sends no notifications, but is still evaluated and shown.",
        command: format!("starling alert silence {alert} --for 1h"),
        seen: replaced.map(|row| ("revision", row.revision)),
    };
    let fields = html! {
        @if let Some(row) = replaced {
            p.notice.long { "Unless you fill in “Only for”, this replaces the silence of " (row.describe(view)) }
        }
        div.fields {
            label {
                "Duration"
                select name="lasts" { @for (value, words) in SILENCE_DURATIONS { option value=(value) { (words) } } }
            }
            label { "Only for" input name="only" list="subjects" placeholder="everything"; }
        }
        datalist id="subjects" { @for subject in subjects { option value=(subject) {} } }
        p { label { "Comment" input name="comment"; } }
    };
    action.offer_with(&fields, view)
}

#[derive(Debug, Deserialize)]
pub(crate) struct AddSilenceForm {
    request: String,
    /// Such as `4h`.
    lasts: String,
    /// Empty for everything.
    only: String,
    comment: String,
    /// Revision of the silence that the user has agreed to replace.
    revision: Option<u64>,
}

pub(crate) async fn add(
    page_request: PageRequest,
    Path(alert): Path<String>,
    Form(form): Form<AddSilenceForm>,
) -> ActionResult {
    let PageRequest { api, view } = &page_request;
    let invalid = |problem: String| Status::invalid_argument(format!("for: {problem}"));
    let duration = duration::wait(&form.lasts).map_err(invalid)?;
    let now = api.leaders_time().await.unwrap_or(view.now);
    let until = now.checked_add(duration).and_then(|until| until.round(Unit::Second));
    let until = until.map_err(|error| invalid(error.to_string()))?;
    let only = Some(form.only.trim()).filter(|only| !only.is_empty());
    let (name, document) = Silence::declare(&alert, only, until, form.comment.trim());

    // A silence of the same name is replaced only if it has expired, or if the user has seen it.
    let existing =
        api.get_resource(GetResourceRequest { kind: Silence::NAME.to_owned(), name, stale: false }).await;
    let existing = existing.ok().and_then(|resource| SilenceRow::new(resource, now));
    let replaced = existing.as_ref().filter(|row| !row.is_active() || form.revision == Some(row.revision));
    let api_request = PutResourceRequest {
        document: document.to_string(),
        expected_revision: Some(replaced.map_or(0, |row| row.revision)),
        request_id: form.request.clone(),
        dry_run: false,
    };

    let conflicts = [Code::Aborted, Code::AlreadyExists, Code::FailedPrecondition];
    match (api.put_resource(api_request).await, existing) {
        (Err(status), Some(row)) if conflicts.contains(&status.code()) => {
            let content = confirm_replacement(&alert, &row, &form, view);
            Ok((StatusCode::CONFLICT, layout::page(view, &alert, false, &content)).into_response())
        }
        (answer, _) => page_request.done(&view.link(&["alerts", &alert]), &answer?.notice).await,
    }
}

/// Shows a silence that the dialog did not name, and offers to send the form again to replace it.
fn confirm_replacement(
    alert: &str,
    existing: &SilenceRow,
    form: &AddSilenceForm,
    view: &PageContext,
) -> Html {
    html! {
        div.lead { div {
            h1 { "Replace the existing silence?" }
            p.long { "There is already a silence of " (existing.describe(view)) }
            p { "Yours would end in " (form.lasts) "." }
        } }
        form.actions method="post" action=(view.link(&["alerts", alert, "silence"])) {
            input type="hidden" name="request" value=(Uuid::now_v7());
            input type="hidden" name="revision" value=(existing.revision);
            @for (name, value) in [("lasts", &form.lasts), ("only", &form.only), ("comment", &form.comment)] {
                input type="hidden" name=(name) value=(value);
            }
            button.risky { "Replace it" }
            a href=(view.link(&["alerts", alert])) { "Keep it" }
        }
    }
}

#[derive(Debug, Deserialize)]
pub(crate) struct EndSilenceForm {
    request: String,
    uid: u64,
}

impl EndSilenceForm {
    async fn submit(self, page_request: &PageRequest, name: String, page: &[&str]) -> ActionResult {
        let kind = Silence::NAME.to_owned();
        let api_request =
            DeleteResourceRequest { kind, name, uid: self.uid, dry_run: false, request_id: self.request };
        let answer = page_request.api.delete_resource(api_request).await?;
        page_request.done(&page_request.view.link(page), &answer.notice).await
    }
}

pub(crate) async fn end(
    page_request: PageRequest,
    Path((alert, name)): Path<(String, String)>,
    Form(form): Form<EndSilenceForm>,
) -> ActionResult {
    form.submit(&page_request, name, &["alerts", &alert]).await
}

pub(crate) async fn end_from_list(
    page_request: PageRequest,
    Path(name): Path<String>,
    Form(form): Form<EndSilenceForm>,
) -> ActionResult {
    form.submit(&page_request, name, &["resources", Silence::PLURAL]).await
}

#[cfg(test)]
mod tests {
    use starling_resources::tokens::Role;

    use super::*;

    fn active(alert: &str, only: Option<&str>, until: &str) -> Option<SilenceRow> {
        let (name, document) = Silence::declare(alert, only, until.parse().unwrap(), "moves <b>&\"");
        let resource = Resource { name, uid: 7, document: document.to_string(), ..Resource::default() };
        SilenceRow::new(resource, "2026-12-22T14:32:07Z".parse().unwrap())
            .filter(|row| row.is_active_for("errors"))
    }

    #[test]
    fn only_active_silences_of_this_alert_are_listed() {
        for (alert, until, expected) in [
            ("errors", "2026-12-22T15:00:00Z", true),
            ("err*", "2026-12-22T15:00:00Z", true),
            ("errors", "2026-12-22T14:00:00Z", false),
            ("latency", "2026-12-22T15:00:00Z", false),
        ] {
            assert_eq!(active(alert, None, until).is_some(), expected, "{alert} {until}");
        }
    }

    #[test]
    fn an_alert_is_silenced_only_if_all_of_its_subjects_are() {
        let silences = [active("errors", Some("eta"), "2026-12-22T15:00:00Z").unwrap()];
        for (subjects, expected) in [(&["model eta"][..], true), (&["model eta", "model fraud"], false)] {
            let subjects = subjects.iter().map(|about| (*about).to_owned()).collect();
            let finding = Finding { about: "alert errors".to_owned(), subjects, ..Finding::default() };
            assert_eq!(covers_finding(&silences, &finding), expected, "{finding:?}");
        }
    }

    #[test]
    fn people_on_call_add_and_end_silences() {
        let silence = active("errors", Some("model eta"), "2026-12-22T15:00:00Z").unwrap();
        let html = |role| {
            let view = PageContext::for_test("/ui/alerts/errors", role);
            let list = list("errors", std::slice::from_ref(&silence), &view).into_string();
            list + &offer("errors", ["model <b>&\""].into_iter(), &[], &view).into_string()
        };
        let page = html(Role::Deployer);
        for part in [
            "for model eta until <time",
            ": moves &lt;b&gt;&amp;&quot;",
            "action=\"../alerts/errors/silences/errors-model-eta/end\"",
            "<input type=\"hidden\" name=\"uid\" value=\"7\">",
            "action=\"../alerts/errors/silence\"",
            "<option value=\"model &lt;b&gt;&amp;&quot;\">",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        let page = html(Role::Viewer);
        assert!(page.contains("Silence requires the role deployer.") && !page.contains("<form"), "{page}");
    }
}
