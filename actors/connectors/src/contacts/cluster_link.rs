//! Adds the name of the cluster and a link to its web UI to messages. Several clusters may notify the same people or
//! the same Alertmanager.

use std::net::SocketAddr;

use serde_json::Value;
use starling_domain::{ClusterId, Resource};
use starling_strings::shorten;

use super::message::Message;

/// Label of a contact that holds the name of the cluster.
const LABEL: &str = "cluster";
/// Label of a contact that holds the address at which its readers reach the cluster, such as that of a proxy.
const URL_LABEL: &str = "clusterUrl";
const NAME_CHARACTERS_MAX: usize = 64;
/// Characters of the cluster's id that are shown if the cluster has no name.
const ID_CHARACTERS: usize = 8;

/// The cluster's id, name and URL as they appear in the messages to one contact.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterLink {
    /// Id of the cluster. A cluster that is recreated has another one.
    pub id: String,
    name: Option<String>,
    /// Address of the REST port, such as `https://ml.example.com`.
    url: String,
}

/// Returns the URL of a node's REST port from its advertised `HOST:PORT`. Other machines must use TLS unless
/// the node runs with `--insecure`.
pub fn node_url(rest: &str, is_insecure: bool) -> String {
    let is_loopback = rest.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback());
    let is_plain = is_insecure || is_loopback || rest.starts_with("localhost:");
    format!("{}://{rest}", if is_plain { "http" } else { "https" })
}

/// An Alertmanager refuses a whole notification if its link is not a URL.
fn is_cluster_url(url: &str) -> bool {
    url.parse::<http::Uri>().is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")))
}

/// Path of the page about the subject of a message, below `/ui/`. Names need no escaping in a URL.
fn page_of(message: &Message) -> String {
    match (message.alerts.first(), message.about.split('/').collect::<Vec<_>>().as_slice()) {
        (Some(first), _) if message.alerts.iter().all(|alert| alert.name == first.name) => {
            format!("alerts/{}", first.name)
        }
        (Some(_), _) => "alerts".to_owned(),
        (None, ["rollout", name]) => format!("rollouts/{name}"),
        (None, ["automation", name, ..]) => format!("resources/automations?filter={name}"),
        (None, _) => String::new(),
    }
}

impl ClusterLink {
    /// The label `cluster` of `contact` is the name of the cluster. Its label `clusterUrl` replaces `node_url`.
    pub fn new(id: ClusterId, node_url: &str, contact: Option<&Resource>) -> Self {
        let document = contact.and_then(|contact| serde_json::from_str::<Value>(&contact.document).ok());
        let name = document.as_ref().and_then(|document| document["metadata"]["labels"][LABEL].as_str());
        let name = name.map(|name| {
            shorten(name.replace(char::is_control, " ").trim(), NAME_CHARACTERS_MAX).into_owned()
        });
        let url = document.as_ref().and_then(|document| document["metadata"]["labels"][URL_LABEL].as_str());
        let url = url.filter(|url| is_cluster_url(url)).unwrap_or(node_url).trim_end_matches('/').to_owned();
        Self { id: id.to_string(), name: name.filter(|name| !name.is_empty()), url }
    }

    /// Adds the cluster's name to the message. If the cluster has no name, the labels get the beginning of
    /// its id, and the title stays as it is.
    pub fn annotate(&self, message: &Message) -> Message {
        let mut message = message.clone();
        let short_id = || self.id.chars().take(ID_CHARACTERS).collect();
        let cluster: String = self.name.clone().unwrap_or_else(short_id);
        if let Some(name) = &self.name {
            message.title = format!("[{name}] {}", message.title);
            if let Some(text) = message.details["text"].as_str() {
                message.details["text"] = format!("[{name}] {text}").into();
            }
        }
        for alert in &mut message.alerts {
            alert.labels.insert(LABEL, cluster.clone());
        }
        message.labels.insert(LABEL, cluster.clone());
        message.details[LABEL] = cluster.into();
        message.details["url"] = format!("{}/ui/{}", self.url, page_of(&message)).into();
        // Message ids come from Raft log indexes, which are unique only within one cluster.
        message.id = format!("{}-{}", self.id, message.id);
        message
    }
}

#[cfg(test)]
mod tests {
    use starling_domain::{LogIndex, ResourceKey};
    use uuid::Uuid;

    use super::super::message::{SubjectState, example};
    use super::*;

    #[test]
    fn a_contact_reads_which_cluster_speaks() {
        let id = ClusterId::new(Uuid::from_u128(0x1234_5678_0000_0000_0000_0000_0000_0007));
        let contact = |labels: &str| Resource {
            key: ResourceKey { kind: "Contact".parse().unwrap(), name: "ops".parse().unwrap() },
            uid: LogIndex::new(3),
            revision: LogIndex::new(3),
            document: format!(r#"{{"metadata":{{"name":"ops"{labels}}}}}"#).into(),
            status: None,
            is_terminating: false,
            details: Default::default(),
        };

        for (labels, title, cluster) in [
            ("", "Rollout digits-v2 of model digits is held", "12345678"),
            (r#","labels":{"team":"search"}"#, "Rollout digits-v2 of model digits is held", "12345678"),
            (
                r#","labels":{"cluster":"staging"}"#,
                "[staging] Rollout digits-v2 of model digits is held",
                "staging",
            ),
        ] {
            let link_text = ClusterLink::new(id, "http://node:8000", Some(&contact(labels)))
                .annotate(&example(SubjectState::Problem));
            assert_eq!((&*link_text.title, &*link_text.labels["cluster"]), (title, cluster));
            assert_eq!(link_text.details["cluster"], cluster);
            assert_eq!(link_text.id, "12345678-0000-0000-0000-000000000007-17-0");
        }

        for (labels, expected) in [
            ("", "https://10.0.0.1:8000"),
            (r#","labels":{"clusterUrl":"https://ml.example.com/"}"#, "https://ml.example.com"),
        ] {
            let link = ClusterLink::new(id, &node_url("10.0.0.1:8000", false), Some(&contact(labels)));
            let link_text = link.annotate(&example(SubjectState::Problem));
            assert_eq!(link_text.url().unwrap(), format!("{expected}/ui/rollouts/digits-v2"));
        }
    }
}
