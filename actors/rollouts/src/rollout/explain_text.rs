//! Formats the steps of a routing explanation for users.

use std::fmt;

use starling_domain::PartsPerMillion;
use starling_domain::bucket::{BUCKETS, Bucket};

use super::explain::RoutingStep;

impl RoutingStep {
    /// Name of the step for programs.
    pub fn kind(&self) -> &'static str {
        self.into()
    }

    /// Returns the bucket that was drawn, with the range it was compared with: the first bucket and one past
    /// the last. `None` if the step drew no bucket.
    pub fn draw(&self) -> Option<(Bucket, u32, u32)> {
        match self {
            Self::RuleLeftOut { bucket, portion, .. } => Some((*bucket, 0, portion.get())),
            Self::RuleTaken { bucket, portion, .. } => bucket.map(|bucket| (bucket, 0, portion.get())),
            Self::Enrolment { bucket, enrolment, .. } => bucket.map(|bucket| (bucket, 0, enrolment.get())),
            Self::Arm { bucket, start, end, .. } => Some((*bucket, *start, *end)),
            Self::Made { .. }
            | Self::Route { .. }
            | Self::Pinned
            | Self::RuleNotMet { .. }
            | Self::NoRule { .. } => None,
        }
    }
}

impl fmt::Display for RoutingStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Made { node, boot, sequence } => {
                write!(f, "node {node} decided it, as number {sequence} since its start number {boot}")
            }
            Self::Route { epoch, weights } => {
                write!(f, "the route of revision {epoch} was in force:")?;
                weights.iter().try_for_each(|(version, weight)| write!(f, " {version}={}", percent(*weight)))
            }
            Self::Pinned => write!(
                f,
                "the request named its version itself, or came to a node that was cut off and sent everybody to the stable one, so nothing was drawn; `starling get decisions --decision ID` shows which, while the node keeps it"
            ),
            Self::RuleNotMet { index, name } => {
                write!(f, "rule {} '{name}' does not match the request", u32::from(*index) + 1)
            }
            Self::RuleLeftOut { index, name, bucket, portion } => write!(
                f,
                "rule {} '{name}' takes {} of its segment: bucket {} of {BUCKETS} is not below {}",
                u32::from(*index) + 1,
                percent(*portion),
                bucket.get(),
                portion.get()
            ),
            Self::RuleTaken { index, name, bucket, portion, version } => {
                write!(f, "rule {} '{name}' decided: {version}", u32::from(*index) + 1)?;
                match bucket {
                    Some(bucket) => write!(
                        f,
                        "; it takes {} of its segment, and bucket {} of {BUCKETS} is below {}",
                        percent(*portion),
                        bucket.get(),
                        portion.get()
                    ),
                    None if *portion == PartsPerMillion::ALL => Ok(()),
                    None => write!(f, "; it takes {} of its segment", percent(*portion)),
                }
            }
            Self::NoRule { rules: 1 } => write!(f, "the one rule did not take it"),
            Self::NoRule { rules } => write!(f, "none of the {rules} rules took it"),
            Self::Enrolment { rollout, bucket: None, .. } => {
                write!(f, "rollout '{rollout}' owned the weights, and everybody takes part")
            }
            Self::Enrolment { rollout, bucket: Some(bucket), enrolment, stable } => {
                let bucket = bucket.get();
                let threshold = enrolment.get();
                write!(
                    f,
                    "rollout '{rollout}' enrols {}: bucket {bucket} of {BUCKETS} is ",
                    percent(*enrolment)
                )?;
                if bucket < threshold {
                    write!(f, "below {threshold}, so it takes part")
                } else {
                    write!(f, "not below {threshold}, so it gets the stable version, {stable}")
                }
            }
            Self::Arm { bucket, start, end, version, arm, weight } => {
                let bucket = bucket.get();
                write!(f, "bucket {bucket} of {BUCKETS} lies in {start}..{end}, which {version} owns")?;
                if let Some(arm) = arm {
                    write!(f, " (arm '{arm}')")?;
                }
                write!(f, "; all of it is {}", percent(*weight))
            }
        }
    }
}

fn percent(weight: PartsPerMillion) -> String {
    format!("{}%", f64::from(weight.get()) / 10_000.0)
}
