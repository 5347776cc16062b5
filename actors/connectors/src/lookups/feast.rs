//! Reads features from a Feast feature server. Each data-plane core has its own pool of connections.
//!
//! Feast names a feature `view__name` in responses, and users write `view:name`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use starling_reason::Reason;
use starling_resources::connection::{Tls, read_secret};
use starling_resources::http::{Client, ClientOptions, Credentials, ErrorKind, Request, Retry};
use starling_serving::lookups::{EntityId, StoreQuery, StoredRow, StoredValue};
use starling_tensors::stored_values::text_of;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use url::Url;

use super::failing_ids::{self, CallFailure, Entity};
use super::spec::{DEADLINE_MAX, FeastSpec};
use super::store::{for_core, row_of};

/// Maximum number of calls of one core at a time. Further requests wait, within their deadline.
const CALLS_MAX: usize = 64;
/// Interval of the health check. It also keeps a connection open, which the server would close after five idle seconds.
const CHECK_EVERY: Duration = Duration::from_secs(3);
/// The error replies of a failing server are written to the node's log at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// Feast converts ids to the type of the entity, and fails the whole call with one of these texts if it cannot.
const INVALID_ID_ERRORS: [&str; 2] = ["invalid literal for int()", "Value out of range"];
const NOT_A_NUMBER: &str = "the id is not a number of the type that Feast needs";

pub(super) struct FeastClient {
    spec: Arc<FeastSpec>,
    pools: Vec<Pool>,
    /// When a reply of the server was last written to the node's log.
    logged_at: Mutex<Option<Instant>>,
    /// An entity from a call that succeeded. If a later call fails but this entity still works, the cause is one of
    /// that call's ids and not the server.
    known_good_entity: Mutex<Option<Entity>>,
}

struct Pool {
    /// `None` until the secrets were read for the first time.
    endpoint: watch::Receiver<Option<Result<Arc<Endpoint>, String>>>,
    /// The error of the last health check, if it failed. Requests are sent regardless.
    unreachable: watch::Receiver<Option<String>>,
    calls: Semaphore,
}

struct Endpoint {
    client: Client,
    base: Url,
    credentials: Option<Credentials>,
}

/// The response of `/get-online-features`. It has one column for each join key and each feature.
#[derive(Debug, Deserialize)]
pub(super) struct FeastResponse {
    metadata: Metadata,
    results: Vec<FeatureColumn>,
}

#[derive(Debug, Deserialize)]
struct Metadata {
    feature_names: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct FeatureColumn {
    values: Vec<Value>,
    statuses: Vec<String>,
    #[serde(default)]
    event_timestamps: Vec<String>,
}

impl FeastClient {
    pub(super) fn connect(
        spec: &FeastSpec,
        tls: Option<Tls>,
        runtimes: &[Handle],
        tasks: &mut JoinSet<()>,
    ) -> Self {
        let spec = Arc::new(spec.clone());
        let tls = Arc::new(tls);
        let start = |runtime: &Handle| {
            let (endpoints, endpoint) = watch::channel(None);
            let (problems, unreachable) = watch::channel(None);
            tasks.spawn_on(keep_checking(Arc::clone(&spec), Arc::clone(&tls), endpoints, problems), runtime);
            Pool { endpoint, unreachable, calls: Semaphore::new(CALLS_MAX) }
        };
        let pools = runtimes.iter().map(start).collect();
        Self { spec, pools, logged_at: Mutex::default(), known_good_entity: Mutex::default() }
    }

    pub(super) fn unreachable_reason(&self) -> Option<String> {
        self.pools.iter().find_map(|pool| pool.unreachable.borrow().clone())
    }

    pub(super) fn clear_known_good(&self) {
        *self.known_good_entity.lock() = None;
    }

    pub(super) async fn read(
        &self,
        query: StoreQuery<'_>,
        ids: &[&EntityId],
    ) -> Result<Vec<StoredRow>, String> {
        let is_json = |index: usize| query.are_json.get(index) == Some(&true);
        let entities: Vec<Entity> = ids.iter().map(|id| entity(id, is_json)).collect();
        let call =
            |entities: Vec<Entity>| async move { self.call(query.core, &entities, query.fields).await };
        match self.call(query.core, &entities, query.fields).await {
            Ok(rows) => Ok(rows),
            Err(CallFailure::Other(reason)) => Err(reason),
            // Feast has raised an exception, which a single id can cause. Further calls find the failing ids.
            Err(CallFailure::Raised(reason)) => {
                let known_good_entity = self.known_good_entity.lock().clone();
                failing_ids::isolate(&entities, known_good_entity, reason, call).await
            }
        }
    }

    async fn call(
        &self,
        core: Option<usize>,
        ids: &[Entity],
        fields: &[String],
    ) -> Result<Vec<StoredRow>, CallFailure> {
        if let Some(features) = self.features(core, ids).await? {
            return Ok(features.rows(ids.len(), fields)?);
        }

        // Feast has refused the call, because some id does not fit an integer type that is not known here. Group the
        // ids by the integer types that they fit, and ask for each group separately, so that the valid ids get rows.
        let fits_i32_and_i64 = |part: &Value| {
            // A value that is not a string counts as fitting both types.
            let part = part.as_str().unwrap_or("0");
            (part.parse::<i32>().is_ok(), part.parse::<i64>().is_ok())
        };
        let mut groups: BTreeMap<Vec<(bool, bool)>, Vec<usize>> = BTreeMap::new();
        for (index, id) in ids.iter().enumerate() {
            groups.entry(id.iter().map(fits_i32_and_i64).collect()).or_default().push(index);
        }

        let mut rows = vec![StoredRow::Missing(NOT_A_NUMBER); ids.len()];

        // A single group would only repeat the call that was refused.
        if groups.len() == 1 {
            return Ok(rows);
        }

        let mut calls = Vec::with_capacity(groups.len());
        for indexes in groups.values() {
            let group: Vec<Entity> = indexes.iter().map(|index| ids[*index].clone()).collect();
            calls.push(async move { self.features(core, &group).await });
        }

        let answers = try_join_all(calls).await?;
        for (indexes, features) in groups.values().zip(answers) {
            let Some(features) = features else { continue };
            for (index, row) in indexes.iter().zip(features.rows(indexes.len(), fields)?) {
                rows[*index] = row;
            }
        }

        Ok(rows)
    }

    /// Returns all features of one id, each with its name. The first `keys` parts of the id are join keys. The others
    /// are request data, and are parsed as JSON if possible.
    pub(super) async fn read_all(
        &self,
        id: &EntityId,
        keys: usize,
    ) -> Result<Vec<(String, StoredValue)>, String> {
        let features = self.features(None, &[entity(id, |index| index >= keys)]).await;
        let Some(features) = features.map_err(CallFailure::into_text)? else { return Ok(Vec::new()) };
        let columns = features.metadata.feature_names.iter().zip(&features.results);
        let columns = columns.filter(|(name, _)| !self.spec.join_keys().contains(name));
        Ok(columns
            .filter_map(|(name, column)| Some((name.replacen("__", ":", 1), column.value(0)?)))
            .collect())
    }

    /// Returns `None` if the server refuses an id. That is no failure of the store, and a retry would not help.
    async fn features(
        &self,
        core: Option<usize>,
        ids: &[Entity],
    ) -> Result<Option<FeastResponse>, CallFailure> {
        let pool = for_core(&self.pools, core)?;
        let endpoint =
            pool.endpoint.clone().wait_for(Option::is_some).await.ok().and_then(|known| known.clone());
        let endpoint = endpoint.ok_or_else(|| "this node is stopping".to_owned())??;
        let _call = pool.calls.acquire().await;
        let column = |(index, key): (usize, &String)| {
            (key.clone(), ids.iter().map(|id| id.get(index).cloned()).collect::<Value>())
        };
        let fields = self.spec.join_keys().iter().chain(self.spec.request_data());
        let entities: Map<String, Value> = fields.enumerate().map(column).collect();

        // Without full names, Feast refuses a service in which two views have a feature of the same name.
        let body =
            json!({ "feature_service": self.spec.service, "entities": entities, "full_feature_names": true });
        let request =
            Request::post(&endpoint.url("get-online-features"), "application/json", body.to_string())
                .credentials(endpoint.credentials.as_ref());
        let mut sent = endpoint.client.send(&request).await;

        // The server may have closed an idle connection just as it was used.
        if sent.as_ref().is_err_and(|error| matches!(error.kind, ErrorKind::Interrupted(_))) {
            sent = endpoint.client.send(&request).await;
        }

        let is_invalid_id = |message: &str| INVALID_ID_ERRORS.iter().any(|text| message.contains(text));
        match sent.and_then(|response| response.json()) {
            Ok(features) => {
                *self.known_good_entity.lock() = ids.first().cloned();
                Ok(Some(features))
            }
            Err(error) if error.rejection().is_some_and(|it| is_invalid_id(&it.message)) => Ok(None),
            // Only `error.kind` is described, because the full error has the server's address, which may be a secret.
            Err(error) => {
                let reason = self.log_and_redact(&describe(&error.kind));
                let has_raised = error.status().is_some_and(|status| status.as_u16() == 500);
                Err(if has_raised { CallFailure::Raised(reason) } else { CallFailure::Other(reason) })
            }
        }
    }

    /// Writes the server's reply to the node's log, and returns the reason without that reply, which may quote ids.
    fn log_and_redact(&self, reason: &Reason) -> String {
        let mut logged_at = self.logged_at.lock();
        if reason.has_quotation() && logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged_at = Some(Instant::now());
            tracing::warn!(
                service = self.spec.service,
                error = reason.with_quotation(),
                "a lookup in Feast has failed"
            );
        }
        reason.pointing_to_log()
    }
}

fn entity(id: &EntityId, is_json: impl Fn(usize) -> bool) -> Entity {
    let value = |(index, part): (usize, &String)| {
        let parsed: Option<Value> = if is_json(index) { serde_json::from_str(part).ok() } else { None };
        parsed.unwrap_or_else(|| Value::from(part.as_str()))
    };
    id.iter().enumerate().map(value).collect()
}

impl FeastResponse {
    pub(super) fn rows(&self, count: usize, fields: &[String]) -> Result<Vec<StoredRow>, String> {
        if self.results.len() != self.metadata.feature_names.len()
            || self.results.iter().any(|column| column.values.len() != count)
        {
            return Err("its response does not have one value for each id".to_owned());
        }
        let columns = fields.iter().map(|field| self.column(field)).collect::<Result<Vec<_>, _>>()?;
        Ok((0..count).map(|row| row_of(columns.iter().map(|column| (*column)?.value(row)))).collect())
    }

    /// Finds a feature by its name, or by `view:name`. Returns `None` if the service does not have it.
    fn column(&self, field: &str) -> Result<Option<&FeatureColumn>, String> {
        let full = field.replacen(':', "__", 1);
        let is_match =
            |name: &str| name == full || name.strip_suffix(field).is_some_and(|view| view.ends_with("__"));
        let mut found =
            self.metadata.feature_names.iter().zip(&self.results).filter(|(name, _)| is_match(name));
        match (found.next(), found.next()) {
            (Some(_), Some(_)) => {
                Err(format!("several views have the feature '{field}'; write `field: VIEW:{field}`"))
            }
            (first, _) => Ok(first.map(|(_, column)| column)),
        }
    }
}

/// Feast sends a null value of a timestamp feature as `i64::MIN`.
const NULL_TIMESTAMP: &[u8] = b"-9223372036854775808";

impl FeatureColumn {
    /// Returns `None` if the row has no value. The status `PRESENT` does not prove that it has one: some online stores
    /// use it for an unknown id, with a null value and the event time 0. [`NULL_TIMESTAMP`] has this status too.
    fn value(&self, row: usize) -> Option<StoredValue> {
        if self.statuses.get(row)? != "PRESENT" {
            return None;
        }
        let time = self.event_timestamps.get(row).and_then(|time| time.parse::<jiff::Timestamp>().ok());
        let updated = time.filter(|time| time.as_second() > 0).and_then(|time| time.try_into().ok());
        let text = text_of(self.values.get(row)?).filter(|text| text[..] != *NULL_TIMESTAMP)?;
        Some(StoredValue { text, updated })
    }
}

impl Endpoint {
    /// Reads the URL and the token. If the previous endpoint, `known`, has the same URL, its connections are reused.
    async fn read(
        spec: &FeastSpec,
        tls: Option<&Tls>,
        known: Option<Arc<Self>>,
    ) -> Result<Arc<Self>, String> {
        let base = spec.url.read().await?;
        if tls.is_some() && base.scheme() != "https" {
            return Err("it has `tls`, but its `url` does not begin with https://".to_owned());
        }
        let credentials = match &spec.token {
            Some(token) => Some(
                Credentials::bearer(&base, &read_secret(token).await?)
                    .map_err(|_| "its `token` has a character that a header cannot hold".to_owned())?,
            ),
            None => None,
        };
        let client = match known.filter(|known| known.base == base) {
            Some(known) => known.client.clone(),
            None => Client::new(ClientOptions {
                ca_file: tls.and_then(|tls| tls.ca_file.clone()),
                certificate: tls.and_then(|tls| tls.certificate(&base)),
                idle_connections: Some(CALLS_MAX),
                ..ClientOptions::default()
            }),
        };
        Ok(Arc::new(Self { client, base, credentials }))
    }

    fn url(&self, name: &str) -> Url {
        let mut url = self.base.clone();
        url.set_path(&format!("{}/{name}", self.base.path().trim_end_matches('/')));
        url
    }

    /// Any response but a server error counts as reachable, because a gateway may not pass `/health` on.
    async fn unreachable_reason(&self) -> Option<String> {
        let request = Request::get(&self.url("health")).credentials(self.credentials.as_ref());
        let request = request.retry(Retry::NEVER).follow_redirects(false).timeout(DEADLINE_MAX);
        let error = self.client.send(&request).await.err()?;
        error
            .status()
            .is_none_or(|status| status.is_server_error())
            .then(|| describe(&error.kind).to_string())
    }
}

/// Checks the server's health periodically, and publishes the endpoint and any problem.
/// Reads the secrets again for each check, so a token in a file can be changed.
async fn keep_checking(
    spec: Arc<FeastSpec>,
    tls: Arc<Option<Tls>>,
    endpoints: watch::Sender<Option<Result<Arc<Endpoint>, String>>>,
    problems: watch::Sender<Option<String>>,
) {
    let mut known = None;
    loop {
        let endpoint = Endpoint::read(&spec, Option::as_ref(&tls), known).await;
        endpoints.send_replace(Some(endpoint.clone()));
        let problem = match &endpoint {
            Ok(endpoint) => Box::pin(endpoint.unreachable_reason()).await,
            Err(reason) => Some(reason.clone()),
        };
        problems.send_replace(problem);
        known = endpoint.ok();
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

/// Describes a failed call. Feast's errors are JSON strings, some of which hold another JSON document.
fn describe(error: &ErrorKind) -> Reason {
    let rejection = match error {
        ErrorKind::Rejected(rejection) => rejection,
        ErrorKind::InvalidResponse(_) => return Reason::quoting("its response is not Feast's", error),
        _ => return error.to_string().into(),
    };
    let description = format!("it answered with {}", rejection.status);
    let Ok(text) = serde_json::from_str::<String>(&rejection.body) else {
        return Reason::quoting(description, format!("it {error}"));
    };
    let inner: Value = serde_json::from_str(&text).unwrap_or_default();
    let message = inner["message"].as_str().unwrap_or(&text).replace(char::is_control, " ");
    Reason::quoting(&description, format!("{description}: {message}"))
}
