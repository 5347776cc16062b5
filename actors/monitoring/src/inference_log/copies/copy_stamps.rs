//! Tracks how recent each table is in a copy of a node's inference log. Does no I/O.
//! A stamp is the boot number and time of the last flush before a node listed its tables.

use std::collections::BTreeMap;

use starling_domain::{CopyStamp, NodeId, WallTime};
use starling_proto::peer::{self, RecordFilesResponse, TablesCopy};

use crate::inference_log::table_choice::TableChoice;

/// Stands in for the stamp of tables that an earlier release has listed or copied. It is older than any real stamp,
/// but newer than `CopyStamp::default()`, which means that nothing was copied.
pub(crate) const UNSTAMPED: CopyStamp = CopyStamp { boot: 0, at: WallTime::from_unix_micros(1) };

/// The stamps of several nodes' copies.
pub(crate) type Stamps = BTreeMap<NodeId, TableStamps>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TableStamps {
    /// The stamp from the last time that all tables were copied together, or the default if they never were. Only this
    /// stamp counts when checking that the tables of a leaving node have been saved.
    pub all: CopyStamp,
    /// The stamps of tables that were copied individually since then.
    newer: BTreeMap<String, CopyStamp>,
}

impl TableStamps {
    pub(super) fn unstamped() -> Self {
        Self::for_all_tables(UNSTAMPED)
    }

    pub(super) fn for_all_tables(all: CopyStamp) -> Self {
        Self { all, ..Self::default() }
    }

    pub(crate) fn get(&self, table: &str) -> CopyStamp {
        self.newer.get(table).copied().unwrap_or(self.all)
    }

    pub(super) fn newest(&self) -> CopyStamp {
        self.newer.values().copied().fold(self.all, CopyStamp::max)
    }

    /// Restricts the stamps to the chosen tables. All other tables count as never copied.
    pub(super) fn part(&self, choice: &TableChoice) -> Self {
        let TableChoice::Only(tables) = choice else { return self.clone() };
        let newer = tables.iter().map(|table| (table.clone(), self.get(table)));
        Self { newer: newer.collect(), ..Self::default() }
    }

    /// Leaves out the stamps of single tables that are not `wanted`.
    pub(super) fn retain(&mut self, wanted: impl Fn(&str) -> bool) {
        self.newer.retain(|table, _| wanted(table));
    }

    /// Keeps the later stamp of each table.
    pub(super) fn merge(&mut self, other: &Self) {
        for (table, stamp) in &other.newer {
            self.newer.insert(table.clone(), self.get(table).max(*stamp));
        }
        self.all = self.all.max(other.all);
        self.newer.retain(|_, stamp| *stamp > self.all);
    }

    /// Returns those of the chosen tables that are newer in `self`, a peer's copy, than in `own`, the local one.
    /// Returns `None` if there is nothing to fetch.
    pub(super) fn newer_than(&self, own: &Self, choice: &TableChoice) -> Option<TableChoice> {
        let candidates = match choice {
            TableChoice::All if self.all > own.all => return Some(TableChoice::All),
            TableChoice::All => Vec::from_iter(self.newer.keys()),
            TableChoice::Only(tables) => Vec::from_iter(tables),
        };
        let newer = Vec::from_iter(candidates.into_iter().filter(|table| self.get(table) > own.get(table)));
        (!newer.is_empty()).then(|| TableChoice::only(newer))
    }

    /// Writes a line `BOOT MICROSECONDS` for `all`, then a line `BOOT MICROSECONDS TABLE` for each newer table.
    pub(super) fn to_text(&self) -> String {
        let format_stamp = |stamp: &CopyStamp| format!("{} {}", stamp.boot, stamp.at.as_unix_micros());
        let newer = self.newer.iter().map(|(table, stamp)| format!("{} {table}", format_stamp(stamp)));
        Vec::from_iter([format_stamp(&self.all)].into_iter().chain(newer)).join("\n")
    }

    pub(crate) fn from_text(text: &str) -> Option<Self> {
        let mut stamps = Self::default();
        for line in text.lines() {
            let mut fields = line.splitn(3, ' ');
            let boot = fields.next()?.parse().ok()?;
            let unix_us = fields.next()?.parse().ok()?;
            let stamp = stamp_from_wire(peer::CopyStamp { boot, unix_us });
            match fields.next() {
                Some(table) => {
                    stamps.newer.insert(table.to_owned(), stamp);
                }
                None => stamps.all = stamp,
            }
        }
        Some(stamps)
    }

    /// Reads the stamps from a peer's list of files. Returns `None` if that peer keeps no tables. A list that has files
    /// but no stamp comes from an earlier release.
    pub(super) fn from_listing(listing: &RecordFilesResponse) -> Option<Self> {
        let stamped = listing.stamp.map(|all| Self::from_wire(all, &listing.newer_tables));
        stamped.or_else(|| (!listing.files.is_empty()).then(Self::unstamped))
    }

    fn from_wire<'a>(
        all: peer::CopyStamp,
        newer: impl IntoIterator<Item = (&'a String, &'a peer::CopyStamp)>,
    ) -> Self {
        let newer = newer.into_iter().map(|(table, stamp)| (table.clone(), stamp_from_wire(*stamp)));
        Self { all: stamp_from_wire(all), newer: newer.collect() }
    }

    pub(super) fn to_wire(&self, node: NodeId) -> TablesCopy {
        let newer = self.newer.iter().map(|(table, stamp)| (table.clone(), stamp_to_wire(*stamp)));
        TablesCopy {
            node_id: node.get(),
            stamp: Some(stamp_to_wire(self.all)),
            newer_tables: newer.collect(),
        }
    }
}

pub(super) fn stamp_to_wire(stamp: CopyStamp) -> peer::CopyStamp {
    peer::CopyStamp { boot: stamp.boot, unix_us: stamp.at.as_unix_micros() }
}

pub(crate) fn stamp_from_wire(stamp: peer::CopyStamp) -> CopyStamp {
    CopyStamp { boot: stamp.boot, at: WallTime::from_unix_micros(stamp.unix_us) }
}

pub(crate) fn stamps_to_wire(stamps: &Stamps) -> Vec<TablesCopy> {
    stamps.iter().map(|(node, stamps)| stamps.to_wire(*node)).collect()
}

pub(crate) fn stamps_from_wire(copies: &[TablesCopy]) -> Stamps {
    let read = |copy: &TablesCopy| {
        (
            NodeId::new(copy.node_id),
            TableStamps::from_wire(copy.stamp.unwrap_or_default(), &copy.newer_tables),
        )
    };
    copies.iter().map(read).collect()
}

/// `offers` maps each node that has responded (a holder) to the copies that it holds. Returns the copies of nodes that
/// have not responded, as `(holder, copied node, stamps)`. The newest come first, so that few tables are fetched twice.
pub(super) fn for_absent_nodes(offers: &BTreeMap<NodeId, Stamps>) -> Vec<(NodeId, NodeId, &TableStamps)> {
    let all = offers.iter().flat_map(|(holder, copies)| copies.iter().map(|(node, it)| (*holder, *node, it)));
    let mut absent = Vec::from_iter(all.filter(|(_, node, _)| !offers.contains_key(node)));
    absent.sort_by_key(|(_, _, stamps)| std::cmp::Reverse((stamps.all, stamps.newest())));
    absent
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamps(text: &str) -> TableStamps {
        TableStamps::from_text(text).unwrap()
    }

    #[test]
    fn a_later_boot_is_newer_than_a_later_time_and_running_nodes_are_not_taken_from_others() {
        let [a, b, gone] = [1, 2, 8].map(NodeId::new);
        let offers = BTreeMap::from([
            (a, Stamps::from([(gone, stamps("1 900")), (b, stamps("7 7"))])),
            (b, Stamps::from([(gone, stamps("2 100"))])),
        ]);
        assert_eq!(for_absent_nodes(&offers), [(b, gone, &stamps("2 100")), (a, gone, &stamps("1 900"))]);
    }

    #[test]
    fn each_table_is_taken_from_the_copy_that_has_it_newest() {
        let own = stamps("1 10\n1 30 churn");
        let only = |table| TableChoice::only([table]);
        for (offered, choice, fetched, merged) in [
            ("1 20", only("churn"), None, "1 10\n1 30 churn"),
            ("1 20", only("fraud"), Some(only("fraud")), "1 10\n1 30 churn\n1 20 fraud"),
            ("1 20", TableChoice::All, Some(TableChoice::All), "1 20\n1 30 churn"),
            ("1 40", TableChoice::All, Some(TableChoice::All), "1 40"),
            ("0 0\n1 5 eta\n1 50 churn", TableChoice::All, Some(only("churn")), "1 10\n1 50 churn"),
        ] {
            assert_eq!(stamps(offered).newer_than(&own, &choice), fetched, "{offered}");
            let mut after = own.clone();
            after.merge(&stamps(offered).part(&choice));
            assert_eq!(after.to_text(), merged);
        }
    }
}
