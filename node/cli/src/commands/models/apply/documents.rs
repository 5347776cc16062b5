//! Applies documents that the Raft log stores as they are, such as alerts. Only changed documents are written.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use futures::StreamExt;
use similar::TextDiff;
use starling_api::client::connection::{Channel, new_request_id};
use starling_proto::admin::resources_client::ResourcesClient;
use starling_proto::admin::{PutResourceRequest, Resource};
use starling_resources::{Document, stored_form};
use tonic::Status;

use crate::resource::{all, resources};
use crate::{CliError, output};

/// Number of documents that are written at the same time.
const AT_ONCE_MAX: usize = 32;

/// Writes the documents, or shows what would change. A document that another user has changed in the meantime
/// is refused, not overwritten.
pub async fn apply(server: &str, documents: &[Document], dry_run: bool) -> Result<(), CliError> {
    send(server, documents, dry_run, output::print_done).await
}

pub async fn apply_quietly(server: &str, documents: &[Document]) -> Result<(), CliError> {
    send(server, documents, false, |_| Ok(())).await
}

/// Fails if the node would refuse a document now, for example because the user may not write it.
pub async fn check(server: &str, documents: &[Document]) -> Result<(), CliError> {
    send(server, documents, true, |_| Ok(())).await
}

/// The cluster's documents of one kind by name, if the manifests have any of that kind. Documents that are being
/// deleted (`going`) are left out.
pub async fn stored(
    server: &str,
    declared: &[Document],
    kind: &str,
) -> Result<BTreeMap<String, String>, CliError> {
    if !declared.iter().any(|document| document.key.kind.as_str() == kind) {
        return Ok(BTreeMap::new());
    }
    let stored = all(&mut resources(server).await?, kind.to_owned(), false).await?;
    Ok(stored
        .into_iter()
        .filter(|resource| !resource.going)
        .map(|resource| (resource.name, resource.document))
        .collect())
}

async fn send(
    server: &str,
    documents: &[Document],
    dry_run: bool,
    show: impl Fn(&str) -> Result<(), CliError>,
) -> Result<(), CliError> {
    if documents.is_empty() {
        return Ok(());
    }
    let mut client = resources(server).await?;
    // The cluster's documents, by kind and name.
    let mut known: HashMap<(String, String), Resource> = HashMap::new();
    let kinds: BTreeSet<String> = documents.iter().map(|document| document.key.kind.to_string()).collect();
    for kind in kinds {
        let found = all(&mut client, kind, false).await?;
        known.extend(
            found.into_iter().map(|resource| ((resource.kind.clone(), resource.name.clone()), resource)),
        );
    }
    let writes = documents.iter().map(|document| {
        let key = (document.key.kind.to_string(), document.key.name.to_string());
        put(client.clone(), document, known.get(&key), dry_run)
    });
    let mut lines = futures::stream::iter(writes).buffered(AT_ONCE_MAX);
    while let Some(line) = lines.next().await {
        show(&line?)?;
    }
    Ok(())
}

/// Returns a line with the result. `known` is the document as the cluster had it a moment ago.
async fn put(
    mut client: ResourcesClient<Channel>,
    document: &Document,
    known: Option<&Resource>,
    dry_run: bool,
) -> Result<String, CliError> {
    let is_same = known.is_some_and(|known| *known.document == *document.text && !known.going);
    let what = format!("{} {}", document.key.kind.label(), document.key.name);

    // An unchanged document is not sent, so that applying it needs no permission to change it.
    if is_same {
        return Ok(format!("{what}: {}", if dry_run { "nothing would change" } else { "unchanged" }));
    }

    let request = PutResourceRequest {
        document: document.text.to_string(),
        expected_revision: Some(known.map_or(0, |known| known.revision)),
        dry_run,
        request_id: new_request_id(),
    };
    client.put_resource(request).await.map_err(|status| CliError::from(named(&what, &status)))?;
    Ok(match (dry_run, known) {
        (true, known) => format!("{what}:\n{}", difference(known, document).trim_end()),
        (false, None) => format!("{what}: created"),
        (false, Some(_)) => format!("{what}: changed"),
    })
}

/// Adds the kind and name of the document to the message.
fn named(what: &str, status: &Status) -> Status {
    Status::with_metadata(status.code(), format!("{what}: {}", status.message()), status.metadata().clone())
}

fn difference(known: Option<&Resource>, document: &Document) -> String {
    let yaml = |json: &str| {
        let value = serde_json::from_str(json).ok().map(stored_form::to_manifest);
        value.and_then(|value| serde_saphyr::to_string(&value).ok()).unwrap_or_default()
    };
    let before = known.map(|known| yaml(&known.document)).unwrap_or_default();
    let after = yaml(&document.text);
    TextDiff::from_lines(&before, &after).unified_diff().header("cluster", "manifest").to_string()
}
