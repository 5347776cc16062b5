//! Waits until a version may get traffic, or has a changed `env`.

use std::time::{Duration, Instant};

use starling_api::client::connection::Channel;
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::{ListRequest, Version};
use starling_timing::Backoff;

use super::{CliError, output};

/// The pause doubles from poll to poll. A small model is ready within milliseconds, and `apply` may wait for
/// thousands of them.
const POLL_PAUSE_MIN: Duration = Duration::from_millis(5);
const POLL_PAUSE_MAX: Duration = Duration::from_millis(100);
/// How long to wait for the reasons why nodes lack a ready version. The connected node may learn them a little
/// later than the leader.
const REASONS_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until the version, named by label or ordinal, is ready or retired. A retired version is loaded again
/// when a route names it. Warns about nodes that still lack a ready version. Fails if the version fails, or
/// after `timeout`.
pub async fn wait_until_ready(
    client: &mut AdminClient<Channel>,
    model: &str,
    wanted: &str,
    timeout: Duration,
) -> Result<Version, CliError> {
    let state = || format!("the nodes are loading {model} {wanted}");
    let ready = crate::output::progress::with_progress(poll(client, model, wanted, timeout), state).await?;
    if let Some(missing) = missing(&ready)
        && ready.phase == "ready"
    {
        output::note(&format!("warning: {model} {missing}"));
    }
    Ok(ready)
}

async fn poll(
    client: &mut AdminClient<Channel>,
    model: &str,
    wanted: &str,
    timeout: Duration,
) -> Result<Version, CliError> {
    let deadline = Instant::now() + timeout;
    let mut ready_at = None;
    let mut backoff = Backoff::new(POLL_PAUSE_MIN, POLL_PAUSE_MAX);
    loop {
        let request = ListRequest { model: model.to_owned(), ..Default::default() };
        let versions = client.list_versions(request).await?.into_inner().versions;
        let named = |version: &&Version| version.label == wanted || version.ordinal.to_string() == wanted;
        match versions.iter().find(named) {
            Some(version) if version.phase == "retired" => return Ok(version.clone()),
            Some(version) if version.phase == "ready" => {
                let since = ready_at.get_or_insert_with(Instant::now).elapsed();
                let all_reported = version.missing_on.iter().all(|absence| !absence.reason.is_empty());
                if all_reported || since >= REASONS_TIMEOUT {
                    return Ok(version.clone());
                }
            }
            Some(version) if version.phase == "failed" => {
                return Err(CliError::No(format!(
                    "version '{wanted}' of model '{model}' failed: {}",
                    version.reason
                )));
            }
            _ => {}
        }

        if ready_at.is_none() && Instant::now() >= deadline {
            return Err(CliError::TimedOut(format!(
                "version '{wanted}' of model '{model}' was not ready within {} s; \
                 `starling get versions {model}` shows where it is loaded, `--timeout` waits longer",
                timeout.as_secs()
            )));
        }

        tokio::time::sleep(backoff.next_wait()).await;
    }
}

/// Waits until every loaded version of the model runs with its current `env`. Fails if one with traffic cannot.
pub async fn wait_for_env(
    client: &mut AdminClient<Channel>,
    model: &str,
    timeout: Duration,
) -> Result<(), CliError> {
    let deadline = Instant::now() + timeout;
    let mut backoff = Backoff::new(POLL_PAUSE_MIN, POLL_PAUSE_MAX);
    loop {
        let request = ListRequest { model: model.to_owned(), ..Default::default() };
        let versions = match client.list_versions(request).await {
            Err(status) if status.code() == tonic::Code::NotFound => return Ok(()),
            listed => listed?.into_inner().versions,
        };
        let earlier =
            versions.iter().flat_map(|version| version.earlier_env_on.iter().map(move |on| (version, on)));
        let Some((version, on)) = earlier.max_by_key(|(_, on)| !on.reason.is_empty()) else { return Ok(()) };
        let what = format!("{model} {} keeps its earlier `env` on node {}", version.label, on.node_id);
        if !on.reason.is_empty() {
            return Err(CliError::No(format!("{what}: {}", on.reason)));
        }
        if Instant::now() >= deadline {
            return Err(CliError::TimedOut(format!(
                "{what}, which still loads it after {} s",
                timeout.as_secs()
            )));
        }
        tokio::time::sleep(backoff.next_wait()).await;
    }
}

/// Describes which nodes lack the version, and why. Returns `None` if every node that should have it has it.
fn missing(version: &Version) -> Option<String> {
    let loaded = version.loaded_on.len();
    let missing = &version.missing_on;
    let reasons: Vec<String> = missing
        .iter()
        .map(|absence| match absence.reason.as_str() {
            "" => format!("node {} is still loading it", absence.node_id),
            reason => format!("node {}: {reason}", absence.node_id),
        })
        .collect();
    (!missing.is_empty()).then(|| {
        let label = &version.label;
        let all = loaded + missing.len();
        format!("{label} is on {loaded} of {all} nodes; {}", reasons.join("; "))
    })
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::VersionAbsence;

    use super::*;

    #[test]
    fn nodes_without_the_version_are_named_with_the_reason() {
        let absence = |node_id, reason: &str| VersionAbsence { node_id, reason: reason.into() };
        let mut version = Version { label: "v2".into(), loaded_on: vec![1001], ..Version::default() };
        assert_eq!(missing(&version), None);
        version.missing_on = vec![absence(1002, "the version wants a GPU"), absence(1003, "")];
        assert_eq!(
            missing(&version).as_deref(),
            Some(
                "v2 is on 1 of 3 nodes; node 1002: the version wants a GPU; \
                 node 1003 is still loading it"
            )
        );
    }
}
