//! Types for names and numbers that identify things. Strings are checked when they are parsed.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::codec::{Decode, Encode};

pub const MODEL_NAME_BYTES_MAX: usize = 128;
pub const RULE_NAME_BYTES_MAX: usize = 64;
pub const ROLLOUT_NAME_BYTES_MAX: usize = 128;
pub const ARM_NAME_BYTES_MAX: usize = 64;
pub const METRIC_NAME_BYTES_MAX: usize = 64;
pub const KIND_NAME_BYTES_MAX: usize = 64;
pub const RESOURCE_NAME_BYTES_MAX: usize = 128;
pub const VERSION_LABEL_BYTES_MAX: usize = 64;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident, $inner:ty) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name($inner);

        impl $name {
            pub const fn new(value: $inner) -> Self {
                Self(value)
            }

            pub const fn get(self) -> $inner {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// Identifies a running process. The cluster assigns it when a node joins (the index of the join entry
    /// plus an offset), and never uses it twice.
    NodeId, u64
}
number! {
    /// Position in the replicated log.
    LogIndex, u64
}
number! {
    /// Log index of the last change of a route.
    Epoch, u64
}
number! {
    /// Position of a version within its model: 1, 2, … It is the `model_version` in requests.
    Ordinal, u64
}
number! {
    /// Level of features that every voter can read and apply. Events raise it and never lower it.
    FeatureLevel, u32
}

macro_rules! uuid {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(Uuid);

        impl $name {
            pub const fn new(uuid: Uuid) -> Self {
                Self(uuid)
            }

            pub const fn uuid(self) -> Uuid {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl FromStr for $name {
            type Err = InvalidName;

            fn from_str(text: &str) -> Result<Self, InvalidName> {
                Uuid::parse_str(text).map(Self).map_err(|_| InvalidName::Uuid(text.to_owned()))
            }
        }
    };
}

uuid! {
    /// Created at bootstrap. Every RPC carries it.
    ClusterId
}
uuid! {
    /// Created at a node's first start, before the cluster assigns a [`NodeId`].
    NodeUuid
}
uuid! {
    /// Created by the client (version 7). A retry repeats it.
    RequestId
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidName {
    /// The text is empty, too long, or has characters outside `A-Z a-z 0-9 . _ -`.
    #[error(
        "{what} '{text}' must have 1 to {bytes_max} characters from A-Z a-z 0-9 . _ - and begin with a letter or digit"
    )]
    Characters {
        /// Kind of the name, such as `model name`.
        what: &'static str,
        /// The refused text, shortened.
        text: String,
        bytes_max: usize,
    },
    /// The label has only digits and would be read as an ordinal.
    #[error(
        "version label '{0}' has digits only and would be taken for an ordinal; put a letter in front, as in 'v{0}'"
    )]
    DigitsOnly(String),
    #[error("'{0}' is not a UUID")]
    Uuid(String),
    #[error("'{0}' is not a SHA-256 in 64 hexadecimal digits")]
    Digest(String),
    #[error("{0} parts per million are more than the whole (1000000)")]
    PartsPerMillion(u32),
}

fn check_characters(what: &'static str, text: &str, bytes_max: usize) -> Result<(), InvalidName> {
    let begins_well = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if begins_well && text.len() <= bytes_max && text.chars().all(allowed) {
        return Ok(());
    }
    let text = text.chars().take(bytes_max).collect();
    Err(InvalidName::Characters { what, text, bytes_max })
}

/// Defines a string type for a name. Given a description for errors and a maximum length, it also implements `FromStr`.
macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $what:literal, $bytes_max:expr) => {
        name! { $(#[$doc])* $name }

        impl FromStr for $name {
            type Err = InvalidName;

            fn from_str(text: &str) -> Result<Self, InvalidName> {
                check_characters($what, text, $bytes_max).map(|()| Self(text.to_owned()))
            }
        }
    };
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        #[serde(transparent)]
        pub struct $name(String);

        impl $name {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }
    };
}

name! {
    /// Name that clients use in requests.
    ModelName, "model name", MODEL_NAME_BYTES_MAX
}
name! {
    /// Unique within a route.
    RuleName, "rule name", RULE_NAME_BYTES_MAX
}
name! {
    /// Unique within the cluster.
    RolloutName, "rollout name", ROLLOUT_NAME_BYTES_MAX
}
name! {
    /// Unique within a rollout.
    ArmName, "arm name", ARM_NAME_BYTES_MAX
}
name! {
    /// Name that feedback uses for a metric other than the primary one.
    MetricName, "metric name", METRIC_NAME_BYTES_MAX
}
name! {
    /// Kind of a resource in manifests, such as `Contact`.
    KindName, "kind", KIND_NAME_BYTES_MAX
}
name! {
    /// Unique within a kind.
    ResourceName, "name", RESOURCE_NAME_BYTES_MAX
}

impl ResourceName {
    /// An invalid name that sorts before all valid ones.
    pub(super) const fn before_all() -> Self {
        Self(String::new())
    }
}

name! {
    /// Unique within a model.
    VersionLabel
}

impl FromStr for VersionLabel {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        check_characters("version label", text, VERSION_LABEL_BYTES_MAX)?;
        if text.bytes().all(|b| b.is_ascii_digit()) {
            return Err(InvalidName::DigitsOnly(text.to_owned()));
        }
        Ok(Self(text.to_owned()))
    }
}

impl VersionLabel {
    /// Derives a label from the ordinal: `v3` for ordinal 3, or `v3-2`, `v3-3`, … if that label is taken.
    pub(super) fn automatic(ordinal: Ordinal, is_taken: impl Fn(&Self) -> bool) -> Self {
        let mut label = Self(format!("v{ordinal}"));
        let mut attempt = 2_u32;
        while is_taken(&label) {
            label = Self(format!("v{ordinal}-{attempt}"));
            attempt += 1;
        }
        label
    }
}

/// Reference to a version by ordinal or label.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum VersionRef {
    /// `2`
    Ordinal(Ordinal),
    /// `v2`
    Label(VersionLabel),
}

impl FromStr for VersionRef {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        match text.parse::<u64>() {
            Ok(number) => Ok(Self::Ordinal(Ordinal::new(number))),
            Err(_) => text.parse().map(Self::Label),
        }
    }
}

impl fmt::Display for VersionRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ordinal(ordinal) => ordinal.fmt(f),
            Self::Label(label) => label.fmt(f),
        }
    }
}

/// Identity of the user or process that sent a command. The identities that many requests share are static
/// strings, so they need no memory per request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct Principal(Cow<'static, str>);

impl Principal {
    /// A client on the same machine that has not authenticated.
    pub const fn local() -> Self {
        Self(Cow::Borrowed("local"))
    }

    /// A client that does not have to authenticate.
    pub const fn anonymous() -> Self {
        Self(Cow::Borrowed("anonymous"))
    }

    /// A node's own controllers.
    pub fn node(node_id: NodeId) -> Self {
        Self(Cow::Owned(format!("node:{node_id}")))
    }

    /// Shortens the name to 256 characters.
    pub fn named(name: &str) -> Self {
        Self(name.chars().take(256).collect())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// SHA-256 of an artifact's bytes, which identifies the artifact everywhere.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct ArtifactDigest([u8; 32]);

impl ArtifactDigest {
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    pub const fn bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl TryFrom<&[u8]> for ArtifactDigest {
    type Error = InvalidName;

    fn try_from(bytes: &[u8]) -> Result<Self, InvalidName> {
        bytes.try_into().map(Self).map_err(|_| InvalidName::Digest(hex::encode(bytes)))
    }
}

impl fmt::Display for ArtifactDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for ArtifactDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for ArtifactDigest {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let mut bytes = [0; 32];
        hex::decode_to_slice(text, &mut bytes).map_err(|_| InvalidName::Digest(text.to_owned()))?;
        Ok(Self(bytes))
    }
}

impl Serialize for ArtifactDigest {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// A weight or probability from 0 to 1,000,000.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize)]
#[serde(transparent)]
pub struct PartsPerMillion(u32);

impl PartsPerMillion {
    pub const ALL: Self = Self(1_000_000);

    /// Refuses values above 100%.
    pub fn new(value: u32) -> Result<Self, InvalidName> {
        if value > Self::ALL.0 {
            return Err(InvalidName::PartsPerMillion(value));
        }
        Ok(Self(value))
    }

    pub const fn get(self) -> u32 {
        self.0
    }

    /// The complement: 100% minus this value.
    pub const fn rest(self) -> Self {
        Self(Self::ALL.0 - self.0)
    }
}
