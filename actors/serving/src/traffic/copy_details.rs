//! The counts of a shadow's comparisons by class and by output, which gates use in addition to the totals.

use serde::{Deserialize, Serialize};
use starling_proto::peer::node_report::shadow_cell::Details as Wire;
use starling_statistics::verdict::outputs::Histogram;

use super::non_finite::CountsByOutput;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CopyDetails {
    /// Rows by their live [class](crate::predicted_class), and those of them on which the shadow agrees.
    pub rows_by_class: Histogram,
    pub agreed_by_class: Histogram,
    /// Copies with NaN or infinity in an output that is finite in the live response.
    pub non_finite: CountsByOutput,
    /// Copies that differ by more than a tolerance that no user has chosen.
    pub beyond_default: CountsByOutput,
}

impl CopyDetails {
    pub fn merge(&mut self, other: &Self) {
        self.rows_by_class.merge(&other.rows_by_class);
        self.agreed_by_class.merge(&other.agreed_by_class);
        self.non_finite.merge(&other.non_finite);
        self.beyond_default.merge(&other.beyond_default);
    }

    pub(super) fn to_wire(&self) -> Wire {
        let Self { rows_by_class, agreed_by_class, non_finite, beyond_default } = self.clone();
        Wire {
            rows_by_class: rows_by_class.0,
            agreed_by_class: agreed_by_class.0,
            non_finite: non_finite.0,
            beyond_default: beyond_default.0,
        }
    }

    pub(super) fn from_wire(wire: Wire) -> Self {
        Self {
            rows_by_class: Histogram(wire.rows_by_class),
            agreed_by_class: Histogram(wire.agreed_by_class),
            non_finite: CountsByOutput(wire.non_finite),
            beyond_default: CountsByOutput(wire.beyond_default),
        }
    }
}
