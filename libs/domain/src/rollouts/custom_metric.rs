//! The name of a custom metric of model quality.

use std::fmt;
use std::str::FromStr;

use serde::{Serialize, Serializer};

use crate::FeatureLevel;
use crate::codec::{Decode, Encode};

pub const CUSTOM_METRICS_SINCE: FeatureLevel = FeatureLevel::new(19);
const BYTES_MAX: usize = 32;

/// The name is stored inline and padded with zeros, so that the types that contain it stay `Copy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode)]
pub struct CustomMetricName([u8; BYTES_MAX]);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be a name of 1 to {BYTES_MAX} ASCII letters and digits, such as moneyCaught")]
pub struct InvalidMetricName;

impl CustomMetricName {
    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.0).unwrap_or_default().trim_end_matches('\0')
    }
}

impl FromStr for CustomMetricName {
    type Err = InvalidMetricName;

    fn from_str(name: &str) -> Result<Self, InvalidMetricName> {
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Err(InvalidMetricName);
        }
        let mut bytes = [0; BYTES_MAX];
        bytes.get_mut(..name.len()).ok_or(InvalidMetricName)?.copy_from_slice(name.as_bytes());
        Ok(Self(bytes))
    }
}

impl fmt::Display for CustomMetricName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}

impl Serialize for CustomMetricName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}
