//! Sends messages to contacts, records the results, and keeps the status of contacts up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_domain::{KindName, LogIndex, NodeId, Resource, ResourceCommand, ResourceKey, State, WallTime};
use starling_proto::peer::node_report::MissingSecret;
use starling_raft::consensus::Consensus;
use starling_resources::controller::{Controller, propose, set_details, set_statuses};
use starling_resources::document::spec_of;
use starling_resources::{Kind, SecretError, all_of};
use starling_serving::node_reports::NodeReports;
use uuid::Uuid;

use super::cluster_link::ClusterLink;
use super::contact_status::{self, ContactFacts};
use super::delivery_error::{DeliveryError, UndeliveredMail};
use super::message::{self, Message};
use super::post::Webhooks;
use super::target::append_path;
use super::{Contact, Webhook, alertmanager, github, last_delivery, pagerduty, signature, slack, teams};

/// Time limit for reading a secret, whose disk may hang, and for catching up with the Raft log.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of tries to record a result. A try fails if another node has just recorded one for the same contact.
const WRITE_ATTEMPTS_MAX: usize = 5;
/// Longest pause between two checks of the secrets, which may appear or disappear.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Shortest pause between two checks.
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// A node's report of its missing secrets is used for this long.
const REPORT_AGE_MAX: Duration = Duration::from_secs(30);
/// Maximum number of contacts with missing secrets in one report.
const MISSING_MAX: usize = 100;

pub struct NotificationDispatcher {
    consensus: Consensus,
    reports: Arc<NodeReports>,
    http_client: Webhooks,
    /// URL of this node's REST port, for links to the web UI.
    node_url: String,
    /// Contacts whose secrets this node cannot read, by revision, with the reason.
    missing: Arc<Mutex<BTreeMap<LogIndex, String>>>,
}

impl NotificationDispatcher {
    pub fn new(consensus: Consensus, reports: Arc<NodeReports>, node_url: String) -> Self {
        let http_client = Webhooks::default();
        let missing: Arc<Mutex<BTreeMap<LogIndex, String>>> = Arc::default();
        let reported = Arc::clone(&missing);
        reports.add_section(move |report| report.missing_secrets = missing_secrets(&reported));
        Self { consensus, reports, http_client, node_url, missing }
    }

    /// Returns what identifies this cluster in messages to `contact`, such as its id and the link to its web UI.
    /// `contact` is `None` for a webhook that a rollout names directly by its URL.
    pub fn cluster_link(&self, contact: Option<&Resource>) -> ClusterLink {
        ClusterLink::new(self.consensus.cluster_id(), &self.node_url, contact)
    }

    /// Sends a message to the contact of this name, once. The caller decides about further tries, and passes
    /// the mailboxes that the last one has `missed`.
    pub async fn notify(
        &self,
        name: &str,
        message: &Message,
        missed: &UndeliveredMail,
    ) -> Result<(), DeliveryError> {
        let state = self.consensus.applied().state;
        let resource = contact(&state, name).ok_or_else(|| DeliveryError::Unknown(name.to_owned()))?;
        let outcome = match spec_of::<Contact>(resource) {
            // A mere notice is not sent to PagerDuty, where it would open an incident. So there is no result to record.
            Some(Contact::PagerDuty(_)) if message.condition == message::SubjectState::Notice => {
                return Ok(());
            }
            Some(spec) => {
                let link = self.cluster_link(Some(resource));
                self.send(&spec, &link.annotate(message), &link.id, missed).await
            }
            None => Err(DeliveryError::Newer(name.to_owned())),
        };
        self.record_delivery(resource, message, &outcome).await;
        outcome
    }

    /// Writes the result of a delivery to the Raft log. [`Self::notify`] waits for this before it returns, so results
    /// are recorded in the order of the messages, whichever nodes send them.
    async fn record_delivery(
        &self,
        recipient: &Resource,
        message: &Message,
        outcome: &Result<(), DeliveryError>,
    ) {
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let applied = if self.consensus.status().is_leader {
                self.consensus.applied()
            } else {
                match self.consensus.linearize(READ_TIMEOUT).await {
                    Ok(applied) => applied,
                    Err(error) => {
                        return tracing::warn!(contact = %recipient.key.name, %error, "the result of a notification was not recorded");
                    }
                }
            };

            // The contact may have been deleted, or deleted and created again, since the message was sent.
            let current = applied.state.resources.get(&recipient.key).filter(|it| it.uid == recipient.uid);

            let result_update =
                current.and_then(|current| last_delivery::changed(recipient, current, message, outcome));
            let Some(update) = result_update else { return };

            let written =
                propose(&self.consensus, ResourceCommand::SetDetails { details: vec![update] }).await;

            // The update changes nothing if another result was recorded in between. Only that case is retried.
            let has_conflict = written == Some(false);
            if !has_conflict {
                return;
            }
        }
    }

    /// Sends a message that tests the contact.
    pub async fn test(&self, name: &str) -> Result<(), DeliveryError> {
        let at = WallTime::from_unix_micros(starling_timing::unix_micros());
        self.notify(name, &Message::test(Uuid::now_v7().to_string(), name, at), &UndeliveredMail::default())
            .await
    }

    /// Resends firing alerts if the contact is an Alertmanager, which would otherwise consider them resolved.
    pub async fn remind(&self, name: &str, message: &Message) -> Result<(), DeliveryError> {
        let state = self.consensus.applied().state;
        match contact(&state, name).and_then(|resource| spec_of::<Contact>(resource)) {
            Some(Contact::Alertmanager(_)) => self.notify(name, message, &UndeliveredMail::default()).await,
            _ => Ok(()),
        }
    }

    async fn send(
        &self,
        contact: &Contact,
        message: &Message,
        cluster: &str,
        missed: &UndeliveredMail,
    ) -> Result<(), DeliveryError> {
        match contact {
            Contact::Slack(slack) => {
                let url = slack.url.clone();
                let url = spawn_secret_read(move || url.read()).await?;
                self.http_client.post(&url, &[], slack::body(message).to_string()).await
            }
            Contact::Webhook(Webhook { url, secret }) => {
                let url = url.clone();
                let secret = secret.clone();
                let read = spawn_secret_read(move || {
                    Ok((url.read()?, secret.map(|secret| secret.read()).transpose()?))
                });
                let (url, secret) = read.await?;
                // This is the message's plain JSON, with a card added if the URL belongs to Microsoft Teams.
                let body = teams::body(message, &url);
                let headers = signature::headers(
                    &message.id,
                    starling_timing::since_epoch().as_secs(),
                    &body,
                    secret.as_deref(),
                );
                self.http_client.post(&url, &headers, body).await
            }
            Contact::PagerDuty(service) => {
                let host = service.host();
                let key = service.routing_key.clone();
                let (host, key) = spawn_secret_read(move || Ok((host.read()?, key.read()?))).await?;
                let url = append_path(&host, "/v2/enqueue");
                for event in pagerduty::events(message, &key, cluster) {
                    let result = self.http_client.post(&url, &[], event.to_string()).await;
                    result.map_err(|error| error.without(&key))?;
                }
                Ok(())
            }
            Contact::Alertmanager(server) => {
                let url = server.url.clone();
                let url = spawn_secret_read(move || url.read()).await?;
                let alerts = alertmanager::alerts(message).to_string();
                self.http_client.post(&append_path(&url, "/api/v2/alerts"), &[], alerts).await
            }
            Contact::GitHub(repository) => {
                let api = github::api(repository.url.as_ref());
                let token = repository.token.clone();
                let (api, token) = spawn_secret_read(move || Ok((api.read()?, token.read()?))).await?;
                let url = append_path(&api, &repository.path());
                let body = repository.body(message);
                self.http_client
                    .post_following_redirects(&url, &github::headers(&token), body.to_string())
                    .await
            }
            Contact::Email(email) => {
                let password = email.password.clone();
                let password =
                    spawn_secret_read(move || password.map(|password| password.read()).transpose()).await?;
                email.send(message, cluster, password, missed).await
            }
        }
    }

    /// Keeps checking which secrets this node cannot read, because it may become the leader.
    pub async fn watch_secrets(self: Arc<Self>) {
        let mut applied = self.consensus.watch_applied();
        loop {
            let state = Arc::clone(&applied.borrow_and_update().state);
            let snapshot = Arc::clone(&state);
            let started = Instant::now();
            if let Ok(missing) = tokio::task::spawn_blocking(move || unreadable(&snapshot)).await {
                *self.missing.lock() = missing;
            }
            // Checking thousands of contacts is slow, so the pause grows with the time that the check took.
            tokio::time::sleep((started.elapsed() * 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL)).await;
            let changed = applied.wait_for(|applied| !applied.state.resources.is_same(&state.resources));
            // Check again when a resource changes or the interval is over. A closed channel means shutdown.
            if let Ok(Err(_)) = tokio::time::timeout(POLL_INTERVAL, changed).await {
                return;
            }
        }
    }

    /// Adds to `facts` the secrets that other nodes cannot read, which matters if one of them becomes the leader. For
    /// each contact, only the first such node is named.
    fn with_reports_of_other_nodes(&self, state: &State, facts: ContactFacts) -> ContactFacts {
        // Non-voting members are included, because they may be promoted to replace a voter that is gone.
        let others = state.members.iter().map(|member| member.node_id);
        let others = others.filter(|node_id| *node_id != self.consensus.node_id());
        let mut unreported_nodes: BTreeSet<u64> = others.map(NodeId::get).collect();
        let mut unreadable_elsewhere = BTreeMap::new();
        for report in self.reports.latest(REPORT_AGE_MAX) {
            // The report comes from this node, or from one that was removed.
            if !unreported_nodes.remove(&report.node_id) {
                continue;
            }
            for MissingSecret { revision, why: reason } in report.missing_secrets {
                let reason = format!("node {}, which may become the leader: {reason}", report.node_id);
                unreadable_elsewhere.entry(LogIndex::new(revision)).or_insert((report.node_id, reason));
            }
        }
        ContactFacts { unreadable_elsewhere, unreported_nodes, ..facts }
    }
}

/// Returns the missing secrets that this node reports to the leader.
fn missing_secrets(missing: &Mutex<BTreeMap<LogIndex, String>>) -> Vec<MissingSecret> {
    let missing = missing.lock();
    let reported = missing.iter().take(MISSING_MAX);
    reported
        .map(|(revision, reason)| MissingSecret { revision: revision.get(), why: reason.clone() })
        .collect()
}

/// Reads secrets on threads other than those of Raft, because a file may be on a remote disk.
pub async fn spawn_secret_read<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, SecretError> + Send + 'static,
) -> Result<T, DeliveryError> {
    let read = tokio::time::timeout(READ_TIMEOUT, tokio::task::spawn_blocking(read)).await;
    let read = read.map_err(|_| DeliveryError::TimedOut(READ_TIMEOUT))?;
    Ok(read.map_err(|error| DeliveryError::Unreachable(error.to_string()))??)
}

fn contact<'a>(state: &'a State, name: &str) -> Option<&'a Arc<Resource>> {
    let key = ResourceKey { kind: kind()?, name: name.parse().ok()? };
    state.resources.get(&key)
}

fn kind() -> Option<KindName> {
    Contact::NAME.parse().ok()
}

impl Controller for NotificationDispatcher {
    const INTERVAL: Duration = POLL_INTERVAL;

    async fn reconcile(&self, state: &Arc<State>) -> Vec<ResourceCommand> {
        let snapshot = Arc::clone(state);
        let leader = self.consensus.node_id();
        let unreadable = tokio::task::spawn_blocking(move || unreadable(&snapshot)).await.unwrap_or_default();
        let attribute_to_leader =
            |(revision, reason)| (revision, format!("node {leader}, the leader: {reason}"));
        let unreadable = unreadable.into_iter().map(attribute_to_leader).collect();
        let facts = self.with_reports_of_other_nodes(
            state,
            ContactFacts { unreadable, now: now(), ..ContactFacts::default() },
        );
        let obsolete_deliveries = contact_status::obsolete_deliveries(all_of::<Contact>(state), &facts);
        let obsolete_deliveries = set_details(&obsolete_deliveries);
        set_statuses(&contact_status::changes(all_of::<Contact>(state), &facts))
            .chain(obsolete_deliveries)
            .collect()
    }
}

fn now() -> String {
    let now = jiff::Timestamp::now();
    now.round(jiff::Unit::Second).unwrap_or(now).to_string()
}

/// Returns the contacts whose secrets this node cannot read, with the reason. Reads files.
fn unreadable(state: &State) -> BTreeMap<LogIndex, String> {
    let missing = |contact: &Arc<Resource>| {
        let reason = spec_of::<Contact>(contact)?.require_secrets().err()?;
        Some((contact.revision, reason.to_string()))
    };
    all_of::<Contact>(state).filter_map(missing).collect()
}
