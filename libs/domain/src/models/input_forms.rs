//! What a version's inputs mean beyond their types.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_tensors::missing::SENT_INPUT;

use super::{DataType, Signature, TensorSpec};
use crate::FeatureLevel;
use crate::codec::{Decode, Encode};

/// Feature level from which a version has [`InputForms`].
pub const INPUT_FORMS_SINCE: FeatureLevel = FeatureLevel::new(21);

#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct InputForms {
    /// The inputs that take a time, each with its zone if it has one: a name of IANA, or an offset such as `+05:30`.
    pub times: BTreeMap<String, Option<String>>,
    /// Whether the model has the last input [`SENT_INPUT`]. The registered signature leaves it out, so that callers
    /// never see it.
    pub takes_sent: bool,
}

impl InputForms {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The signature with which the model is loaded.
    pub fn complete<'a>(&self, registered: &'a Signature) -> Cow<'a, Signature> {
        let mut signature = Cow::Borrowed(registered);
        if self.takes_sent {
            let name = SENT_INPUT.to_owned();
            let sent = TensorSpec { name, data_type: DataType::Bytes, shape: vec![-1], optional: true };
            signature.to_mut().inputs.push(sent);
        }
        signature
    }
}
