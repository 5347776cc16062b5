//! Reports contacts that are named but not declared. They are accepted, because they may be declared later.

use std::collections::BTreeMap;

use starling_connectors::contacts::outbox::CONTACT;
use starling_resources::Document;

use super::rollout::RolloutManifest;
use crate::resource::{all, resources};
use crate::{CliError, output};

/// Kinds whose documents name contacts in `notify`.
const NOTIFYING_KINDS: [&str; 3] = ["Alert", "Automation", "Template"];

/// For each contact, the documents that name it.
type ContactReferences = BTreeMap<String, Vec<String>>;

/// Reports the contacts that the cluster does not have either.
pub async fn warn(
    server: &str,
    documents: &[Document],
    rollouts: &[RolloutManifest],
) -> Result<(), CliError> {
    let mut named = referenced_contacts(documents, rollouts);
    if named.is_empty() {
        return Ok(());
    }
    for contact in all(&mut resources(server).await?, "Contact".to_owned(), false).await? {
        named.remove(&contact.name);
    }
    for (contact, referrers) in named {
        output::note(&format!(
            "there is no contact '{contact}' yet; {} will not reach it",
            referrers.join(", ")
        ));
    }
    Ok(())
}

/// Leaves out contacts that the same manifests declare.
fn referenced_contacts(documents: &[Document], rollouts: &[RolloutManifest]) -> ContactReferences {
    let mut named = ContactReferences::new();
    let mut add = |contact: &str, by: String| named.entry(contact.to_owned()).or_default().push(by);
    for naming in documents.iter().filter(|document| NOTIFYING_KINDS.contains(&document.key.kind.as_str())) {
        let document: serde_json::Value = serde_json::from_str(&naming.text).unwrap_or_default();
        let contacts = document["spec"]["notify"].as_array().cloned().unwrap_or_default();
        for contact in contacts.iter().filter_map(serde_json::Value::as_str) {
            let kind = naming.key.kind.label();
            add(contact, format!("{kind} {}", naming.key.name));
        }
    }
    for rollout in rollouts {
        for contact in rollout.spec.webhooks.iter().filter_map(|to| to.strip_prefix(CONTACT)) {
            add(contact, format!("rollout {}", rollout.name));
        }
    }
    for contact in documents.iter().filter(|document| document.key.kind.as_str() == "Contact") {
        named.remove(contact.key.name.as_str());
    }
    named
}
