//! Identifies the object, such as a node or a model, that a metric value, a reported problem or an event is about.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use starling_domain::{NodeId, ResourceKey};

/// The display text, such as `version eta v5`, is the key of stored alert states and must not change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ObjectRef {
    #[default]
    Cluster,
    /// The sum over all nodes and models.
    ClusterTotal,
    /// The request counts that the leader collects.
    Traffic,
    Node(NodeId),
    Model(Arc<str>),
    Version {
        model: Arc<str>,
        label: Arc<str>,
    },
    /// `segment` looks like `country=FR`. Its value comes from requests.
    Segment {
        model: Arc<str>,
        label: Arc<str>,
        segment: Arc<str>,
    },
    /// `caller` looks like `token:mobile` or `anonymous/okhttp`.
    Caller {
        model: Arc<str>,
        caller: Arc<str>,
    },
    Rollout(Arc<str>),
    /// `kind` is in lower case, such as `job`.
    Resource {
        kind: Arc<str>,
        name: Arc<str>,
    },
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("an object is named by its kind and name, such as `model eta` or `job/nightly`")]
pub struct InvalidObjectRef;

impl ObjectRef {
    pub fn model(name: &str) -> Self {
        Self::Model(name.into())
    }

    pub fn version(model: &str, label: &str) -> Self {
        Self::Version { model: model.into(), label: label.into() }
    }

    pub fn rollout(name: &str) -> Self {
        Self::Rollout(name.into())
    }

    pub fn resource(kind: &str, name: &str) -> Self {
        Self::Resource { kind: kind.to_ascii_lowercase().into(), name: name.into() }
    }

    pub fn kind(&self) -> &str {
        match self {
            Self::Cluster | Self::ClusterTotal => "cluster",
            Self::Traffic => "traffic",
            Self::Node(_) => "node",
            Self::Model(_) => "model",
            Self::Version { .. } => "version",
            Self::Segment { .. } => "segment",
            Self::Caller { .. } => "caller",
            Self::Rollout(_) => "rollout",
            Self::Resource { kind, .. } => kind,
        }
    }

    /// The text after the kind, such as `eta v5`.
    pub fn name(&self) -> String {
        match self {
            Self::Cluster | Self::Traffic => String::new(),
            Self::ClusterTotal => "all".to_owned(),
            Self::Node(id) => id.to_string(),
            Self::Model(name) | Self::Rollout(name) | Self::Resource { name, .. } => name.to_string(),
            Self::Version { model, label } => format!("{model} {label}"),
            Self::Segment { model, label, segment } => format!("{model} {label} {segment}"),
            Self::Caller { model, caller } => format!("{model} {caller}"),
        }
    }

    /// The model's name, if this is a model, a version, a segment or a caller.
    pub fn model_name(&self) -> Option<&str> {
        match self {
            Self::Model(model)
            | Self::Version { model, .. }
            | Self::Segment { model, .. }
            | Self::Caller { model, .. } => Some(model),
            _ => None,
        }
    }

    /// The version's label, if this is a version or a segment of that model.
    pub fn label_in(&self, model_name: &str) -> Option<&str> {
        match self {
            Self::Version { model, label } | Self::Segment { model, label, .. } if &**model == model_name => {
                Some(label)
            }
            _ => None,
        }
    }
}

impl From<&ResourceKey> for ObjectRef {
    fn from(key: &ResourceKey) -> Self {
        Self::resource(key.kind.as_str(), key.name.as_str())
    }
}

impl fmt::Display for ObjectRef {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster | Self::Traffic => formatter.write_str(self.kind()),
            _ => write!(formatter, "{} {}", self.kind(), self.name()),
        }
    }
}

/// Parses the display text, such as `job nightly`, and also the form that events use, such as `job/nightly`.
impl FromStr for ObjectRef {
    type Err = InvalidObjectRef;

    fn from_str(text: &str) -> Result<Self, InvalidObjectRef> {
        Ok(match text.split_once(['/', ' ']).unwrap_or((text, "")) {
            ("cluster", "") => Self::Cluster,
            ("cluster", _) => Self::ClusterTotal,
            ("traffic", "") => Self::Traffic,
            (_, "") => return Err(InvalidObjectRef),
            ("node", id) => Self::Node(NodeId::new(id.parse().map_err(|_| InvalidObjectRef)?)),
            ("model", name) => Self::model(name),
            ("version", name) => {
                let (model, label) = name.split_once(' ').ok_or(InvalidObjectRef)?;
                Self::version(model, label)
            }
            ("segment", name) => {
                let (model, rest) = name.split_once(' ').ok_or(InvalidObjectRef)?;
                let (label, segment) = rest.split_once(' ').ok_or(InvalidObjectRef)?;
                Self::Segment { model: model.into(), label: label.into(), segment: segment.into() }
            }
            ("caller", name) => {
                let (model, caller) = name.split_once(' ').ok_or(InvalidObjectRef)?;
                Self::Caller { model: model.into(), caller: caller.into() }
            }
            ("rollout", name) => Self::rollout(name),
            (kind, name) => Self::resource(kind, name),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_variant_keeps_its_stored_text() {
        let segment = ObjectRef::Segment {
            model: "eta".into(),
            label: "v5".into(),
            segment: "home city=New York/NY".into(),
        };
        for (text, object) in [
            ("cluster", ObjectRef::Cluster),
            ("cluster all", ObjectRef::ClusterTotal),
            ("traffic", ObjectRef::Traffic),
            ("node 1003", ObjectRef::Node(NodeId::new(1003))),
            ("model eta", ObjectRef::model("eta")),
            ("version eta v5", ObjectRef::version("eta", "v5")),
            ("segment eta v5 home city=New York/NY", segment),
            ("caller eta local/curl", ObjectRef::Caller { model: "eta".into(), caller: "local/curl".into() }),
            ("rollout eta-v5", ObjectRef::rollout("eta-v5")),
            ("job nightly", ObjectRef::resource("Job", "nightly")),
        ] {
            assert_eq!(object.to_string(), text);
            assert_eq!(text.parse().as_ref(), Ok(&object));
            assert_eq!(text.replacen(' ', "/", 1).parse(), Ok(object));
        }
        for text in ["", "model", "node x", "version eta", "segment eta v5"] {
            assert_eq!(text.parse::<ObjectRef>(), Err(InvalidObjectRef), "{text}");
        }
    }
}
