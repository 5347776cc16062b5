//! The memory that versions take, and whether they fit into a budget together. Placement and each node decide by
//! these functions.

use std::cmp::Reverse;

use starling_domain::Version;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Footprint {
    /// The bytes of the loaded version.
    pub stays: u64,
    /// The extra bytes needed during loading: the size of its files.
    pub extra: u64,
}

impl Footprint {
    pub(super) fn while_loading(self) -> u64 {
        self.stays.saturating_add(self.extra)
    }
}

/// Estimates a version's memory. A node passes its latest measurement. Placement passes none, so that all nodes agree.
pub(super) fn footprint(version: &Version, measured: Option<u64>) -> Footprint {
    let recorded = version.memory_bytes().unwrap_or(version.size_bytes);
    Footprint {
        stays: measured.map_or(recorded, |measured| measured.max(recorded)),
        extra: version.size_bytes,
    }
}

/// The size by which a node may refuse a version that is ready. It comes from the Raft log alone, so a restart does
/// not change it. Earlier releases recorded no `shared_bytes`, and admitted a version by the size of its files.
/// That size is still used for such versions, so that they keep loading after an upgrade.
pub(super) fn binding_footprint(version: &Version) -> Footprint {
    match version.shared_bytes {
        Some(_) => footprint(version, None),
        None => Footprint { stays: version.size_bytes, extra: version.size_bytes },
    }
}

/// The highest use while these versions load one by one, the largest files first. No order needs less.
pub(super) fn peak_bytes(footprints: impl IntoIterator<Item = Footprint>) -> u64 {
    let mut in_order: Vec<Footprint> = footprints.into_iter().collect();
    in_order.sort_unstable_by_key(|footprint| Reverse(footprint.extra));
    let mut loaded = 0_u64;
    let mut peak = 0;
    for footprint in in_order {
        peak = peak.max(loaded.saturating_add(footprint.while_loading()));
        loaded = loaded.saturating_add(footprint.stays);
    }
    peak
}

/// The versions that stay on one node.
#[derive(Debug, Clone, Default)]
pub(super) struct Residents {
    all: Vec<Footprint>,
    bytes: u64,
    extra_max: u64,
}

impl Residents {
    pub(super) fn add(&mut self, footprint: Footprint) {
        self.all.push(footprint);
        self.bytes = self.bytes.saturating_add(footprint.stays);
        self.extra_max = self.extra_max.max(footprint.extra);
    }

    /// Their memory when all are loaded.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether they and a further version fit into `budget` in some order of loads.
    pub(super) fn fit_with(&self, next: Footprint, budget: u64) -> bool {
        // The peak is between these two bounds, which spare most callers the sorting.
        let lowest = self.bytes.saturating_add(next.stays);
        let highest = lowest.saturating_add(self.extra_max.max(next.extra));
        highest <= budget || lowest <= budget && peak_bytes(self.all.iter().copied().chain([next])) <= budget
    }
}
