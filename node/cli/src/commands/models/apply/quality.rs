//! Refuses manifests whose model quality settings (`quality`) contradict the inference logging settings
//! (`capture`), and prints how the quality metrics interpret each model's outputs.

use std::collections::BTreeMap;

use starling_api::client::connection::admin;
use starling_monitoring::inference_log::Capture;
use starling_monitoring::quality::Quality;
use starling_proto::admin::ListRequest;
use starling_resources::document::spec;
use starling_resources::{Document, Kind};

use super::super::output_meaning;
use crate::resource::{all, resources};
use crate::{CliError, output};

/// Called before anything is changed. Either document may come from the manifests or from the cluster.
pub async fn check(server: &str, documents: &[Document]) -> Result<(), CliError> {
    let is_relevant =
        |document: &&Document| [Quality::NAME, Capture::NAME].contains(&document.key.kind.as_str());
    let models: Vec<&str> = documents.iter().filter(is_relevant).map(|one| one.key.name.as_str()).collect();
    if models.is_empty() {
        return Ok(());
    }

    #[cfg(feature = "tables")]
    for document in documents.iter().filter(|document| document.key.kind.as_str() == Quality::NAME) {
        for (name, metric) in spec::<Quality>(&document.text).unwrap_or_default().custom_metrics {
            let setting = format!("model {}: quality.customMetrics.{name}", document.key.name);
            let formula = starling_inference_log::quality::logged::Formula::parse(&metric.sql);
            formula.map_err(|error| CliError::Local(format!("{setting}: {error}")))?;
        }
    }

    let qualities = after_apply::<Quality>(server, documents).await?;
    if qualities.is_empty() {
        return Ok(());
    }

    let captures = after_apply::<Capture>(server, documents).await?;
    for model in models {
        let checked =
            qualities.get(model).map_or(Ok(()), |quality| quality.check_capture(captures.get(model)));
        checked.map_err(|error| CliError::Local(format!("model {model}: {error}")))?;
    }
    Ok(())
}

/// Called after the documents are applied, so a failure to look them up is not an error.
pub async fn show_meanings(server: &str, declared: &[Document]) {
    let qualities = declared.iter().filter(|document| document.key.kind.as_str() == Quality::NAME);
    for name in qualities.map(|quality| quality.key.name.as_str()) {
        let Ok(mut client) = admin(server).await else { return };
        let Ok(found) =
            client.list_models(ListRequest { model: name.to_owned(), ..Default::default() }).await
        else {
            continue;
        };
        for model in found.into_inner().models {
            for line in output_meaning::lines(server, name, &model.versions).await {
                output::note(&format!("quality of {name} {line}"));
            }
        }
    }
}

/// Returns the documents of a kind that the cluster will have, by name.
pub(super) async fn after_apply<K: Kind>(
    server: &str,
    documents: &[Document],
) -> Result<BTreeMap<String, K>, CliError> {
    let known = all(&mut resources(server).await?, K::NAME.to_owned(), false).await?;
    let known = known.iter().map(|resource| (resource.name.as_str(), resource.document.as_str()));
    let declared = documents.iter().filter(|document| document.key.kind.as_str() == K::NAME);
    let declared = declared.map(|document| (document.key.name.as_str(), &*document.text));
    Ok(known.chain(declared).filter_map(|(name, text)| Some((name.to_owned(), spec(text)?))).collect())
}
