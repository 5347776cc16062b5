//! The history of an alert: when it was pending, firing and resolved, and which contacts were notified.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use jiff::{SignedDuration, Timestamp};
use maud::{Html, html};
use serde_json::Value;
use starling_api::deliveries::{Deliveries, state_name};
use starling_proto::admin::resources_server::Resources;
use starling_proto::admin::{Resource, ResourceChange, WatchResourcesRequest};
use tonic::{Code, Status};

use super::silences::SILENCED;
use crate::admin_client::{AdminApi, with_caller};
use crate::cache::BoundedCache;
use crate::parts::heading;
use crate::section::or_error;
use crate::subject;
use crate::table::{ColumnDef, HtmlTable, SortKey};
use crate::view::PageContext;

/// Maximum number of changes of the alert that are read.
const CHANGES_MAX: u32 = 50;
/// Maximum number of changes of contacts that are searched for delivery results.
const DELIVERY_CHANGES_MAX: u32 = 1_000;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time, all deliveries have finished or were abandoned.
const DELIVERY_TIME_MAX: SignedDuration = SignedDuration::from_mins(10);
/// TTL of a cached history. It is short, because the event log may lag behind the node's state.
const CACHE_TTL: Duration = Duration::from_secs(60);

#[derive(Debug, PartialEq)]
pub(super) struct AlertChange {
    /// Log index and subject, such as `1842-model eta`.
    id: String,
    at: Timestamp,
    about: String,
    /// Such as `firing`.
    state: String,
    reason: String,
    notified: Vec<String>,
    /// Contacts that were not notified, with the reasons.
    not_notified: Vec<String>,
    /// Whether a silence held back the first notification.
    is_silenced: bool,
}

/// The newest changes first.
pub(super) type AlertHistory = Arc<Vec<AlertChange>>;

/// The histories that were read last, by alert, so that the event log is not searched for every page view.
#[derive(Default)]
pub(crate) struct AlertHistoryCache(BoundedCache<String, (Instant, Resource, AlertHistory), 1_000>);

const TABLE: HtmlTable<'static, AlertChange> =
    HtmlTable { kind: "happened", columns: &COLUMNS, name: |happened| &happened.id };

const COLUMNS: [ColumnDef<AlertChange>; 6] = [
    ColumnDef {
        title: "Time",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |happened, view| Some(view.time(happened.at)),
    },
    ColumnDef {
        title: "State",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |happened, _| Some(html! { (happened.state) }),
    },
    ColumnDef {
        title: "Subject",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |happened, view| Some(subject::link(&happened.about, view)),
    },
    ColumnDef {
        title: "Value at the time",
        class: "wide",
        key: |_| SortKey::Nothing,
        cell: |happened, _| Some(html! { span.long { (happened.reason) } }),
    },
    ColumnDef {
        title: "Notified",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |happened, _| {
            if happened.is_silenced {
                return Some(html! { span.soft { (SILENCED) } });
            }
            (!happened.notified.is_empty()).then(|| html! { span.long { (happened.notified.join(", ")) } })
        },
    },
    ColumnDef {
        title: "Not notified",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |happened, _| {
            (!happened.not_notified.is_empty())
                .then(|| html! { span.wrong.long { (happened.not_notified.join("; ")) } })
        },
    },
];

impl AlertHistoryCache {
    fn find(&self, alert: &Resource) -> Option<AlertHistory> {
        let (cached_at, cached_alert, history) = self.0.get(&alert.name)?;
        (cached_alert == *alert && cached_at.elapsed() < CACHE_TTL).then_some(history)
    }

    fn remember(&self, alert: &Resource, history: &AlertHistory) {
        self.0.insert(alert.name.clone(), (Instant::now(), alert.clone(), Arc::clone(history)));
    }
}

impl AlertChange {
    fn new(change: &ResourceChange, notified: Vec<String>, not_notified: Vec<String>) -> Self {
        let episode: Value = serde_json::from_str(&change.json).unwrap_or_default();
        let text = |field: &str| episode[field].as_str().unwrap_or_default().to_owned();
        Self {
            id: format!("{}-{}", change.log_index, change.about),
            at: at(change),
            about: change.about.clone(),
            state: state_name(&text("state")).to_owned(),
            reason: text("why"),
            notified,
            not_notified,
            // `tell` is the message of this change, and `told` the log index of an earlier one.
            is_silenced: episode["state"] == "firing"
                && episode["notify"].is_array()
                && episode["tell"].is_null()
                && episode["told"].is_null(),
        }
    }
}

fn at(change: &ResourceChange) -> Timestamp {
    Timestamp::from_microsecond(change.wall_time_us as i64).unwrap_or_default()
}

pub(super) async fn gather(api: &AdminApi, alert: &Resource) -> Result<AlertHistory, Status> {
    if let Some(known) = api.leader.histories.find(alert) {
        return Ok(known);
    }
    // The uid of an alert is the Raft log index at which it was created.
    let kind = "Alert".to_owned();
    let name = alert.name.clone();
    let (changes, _) = newest_details(api, kind, name, alert.uid, CHANGES_MAX).await?;
    let history: AlertHistory = match changes.last() {
        Some(oldest) => Arc::new(with_deliveries(api, &changes, oldest.log_index).await?),
        None => AlertHistory::default(),
    };
    let are_deliveries_finished =
        |newest: &ResourceChange| Timestamp::now().duration_since(at(newest)) > DELIVERY_TIME_MAX;
    if changes.first().is_none_or(are_deliveries_finished) {
        api.leader.histories.remember(alert, &history);
    }
    Ok(history)
}

/// Adds the notified contacts. A delivery result is logged after the change that it is about.
async fn with_deliveries(
    api: &AdminApi,
    changes: &[ResourceChange],
    after: u64,
) -> Result<Vec<AlertChange>, Status> {
    let kind = "Contact".to_owned();
    let any_name = String::new();
    let (deliveries, is_complete) = newest_details(api, kind, any_name, after, DELIVERY_CHANGES_MAX).await?;
    // Delivery results are known from this log index on. `u64::MAX` means that none is known.
    let known_from = match deliveries.last() {
        _ if is_complete => 0,
        Some(oldest) => oldest.log_index,
        None => u64::MAX,
    };
    let contacts = api.all_resources("Contact").await?.into_iter().map(|contact| contact.name).collect();
    let deliveries = Deliveries::new(deliveries.iter().rev());
    let with_recipients = |change: &ResourceChange| {
        if change.log_index >= known_from {
            let (notified, not_notified) = deliveries.recipients(change, &contacts);
            AlertChange::new(change, notified, not_notified)
        } else {
            AlertChange::new(change, Vec::new(), Vec::new())
        }
    };
    Ok(changes.iter().map(with_recipients).collect())
}

/// Returns the newest changes of status details after a log index, and whether the list is complete. A detail is an
/// alert's state for one subject, or a contact's delivery result.
async fn newest_details(
    api: &AdminApi,
    kind: String,
    name: String,
    after_index: u64,
    limit: u32,
) -> Result<(Vec<ResourceChange>, bool), Status> {
    api.check("WatchResources")?;
    let question =
        WatchResourcesRequest { kind, name, after_index, newest: limit, until_now: true, since_unix_us: 0 };
    let mut request = with_caller(&api.auth, question);
    request.set_timeout(SEARCH_TIMEOUT);

    let mut changes = Resources::watch_resources(&api.service, request).await?.into_inner();
    let mut details = Vec::new();
    let mut seen = 0;
    while let Some(change) = changes.next().await {
        match change {
            // Some older changes are missing, as after a search that has run out of time.
            Ok(change) if change.happened == "lost" => return Ok((details, false)),
            Ok(change) => {
                seen += 1;
                if change.happened == "detail" {
                    details.push(change);
                }
            }
            // The search has timed out. The newest changes come first, so those found so far are still useful.
            Err(status) if status.code() == Code::DeadlineExceeded => return Ok((details, false)),
            Err(status) => return Err(status),
        }
    }

    Ok((details, seen < limit))
}

pub(super) fn section(alert: &str, history: &Result<AlertHistory, Status>, view: &PageContext) -> Html {
    let rendered = |history: &AlertHistory| {
        html! {
            @if history.is_empty() {
                p.soft { "This alert has not fired yet." }
            } @else {
                (TABLE.excerpt(history, view))
            }
        }
    };
    html! {
        section {
            (heading("History", &format!("starling alert history {alert}")))
            (or_error(history, rendered))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use starling_resources::tokens::Role;

    use super::*;

    #[test]
    fn a_change_shows_which_contacts_were_notified_and_which_were_not() {
        let episode = json!({
            "state": "firing", "since": "then", "why": "errorRatio is 2% <b>&\"", "notify": ["ops", "typo"],
            "tell": "fires",
        });
        let change = ResourceChange {
            log_index: 9,
            about: "model <b>&\"".to_owned(),
            json: episode.to_string(),
            wall_time_us: 1_797_949_080_000_000,
            ..ResourceChange::default()
        };

        let delivery = json!({ "state": "told", "revision": 1, "entry": 9, "thread": "alert/9/ops+typo" });
        let answer = ResourceChange {
            name: "ops".to_owned(),
            about: "last message".to_owned(),
            json: delivery.to_string(),
            ..ResourceChange::default()
        };

        let (notified, not_notified) =
            Deliveries::new([&answer]).recipients(&change, &["ops".to_owned()].into());

        let happened = AlertChange::new(&change, notified, not_notified);
        let view = PageContext::for_test("/ui/alerts/errors", Role::Viewer);
        let html = section("errors", &Ok(Arc::new(vec![happened])), &view).into_string();
        for part in [
            "errorRatio is 2% &lt;b&gt;&amp;&quot;",
            "model &lt;b&gt;&amp;&quot;</a>",
            ">ops</span>",
            "typo (there is no such contact)",
        ] {
            assert!(html.contains(part), "{part}: {html}");
        }

        let failed = section("errors", &Err(Status::unavailable("<b>gone")), &view).into_string();
        assert!(failed.contains("&lt;b&gt;gone"), "{failed}");
    }

    #[test]
    fn a_history_is_known_until_the_alert_changes() {
        let histories = AlertHistoryCache::default();
        let history = AlertHistory::default();
        let alert = Resource { name: "errors".to_owned(), revision: 7, ..Resource::default() };
        histories.remember(&alert, &history);
        assert_eq!(histories.find(&alert), Some(history));
        assert_eq!(histories.find(&Resource { revision: 8, ..alert }), None);
    }
}
