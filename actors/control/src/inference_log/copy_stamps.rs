//! Tracks how recent each table is in a copy of a node's inference log. Pure.
//! A copy is one node's replica of another node's inference log tables. A stamp is the boot number and time at which a
//! node listed its tables.

use std::collections::BTreeMap;

use starling_domain::{CopyStamp, NodeId, WallTime};
use starling_proto::peer::{self, RecordFilesResponse, TablesCopy};

use super::table_choice::TableChoice;

/// Stands in for the stamp of tables that an earlier release has listed or copied. Only the default is older.
pub(super) const UNSTAMPED: CopyStamp = CopyStamp { boot: 0, at: WallTime::from_unix_micros(1) };

/// The stamps of several nodes' copies.
pub(super) type Stamps = BTreeMap<NodeId, TableStamps>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TableStamps {
    /// The stamp of the last copy of all tables; the default if there was none. A leaving node's handover is checked
    /// against this stamp only.
    pub all: CopyStamp,
    /// The tables that were copied later.
    newer: BTreeMap<String, CopyStamp>,
}

impl TableStamps {
    pub(super) fn unstamped() -> Self {
        Self::for_all_tables(UNSTAMPED)
    }

    pub(super) fn for_all_tables(all: CopyStamp) -> Self {
        Self { all, ..Self::default() }
    }

    pub(super) fn get(&self, table: &str) -> CopyStamp {
        self.newer.get(table).copied().unwrap_or(self.all)
    }

    pub(super) fn newest(&self) -> CopyStamp {
        self.newer.values().copied().fold(self.all, CopyStamp::max)
    }

    /// The stamps of a copy that has taken the chosen tables from this one.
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

    /// The chosen tables to fetch from a copy with these stamps, for a node that has `own`.
    pub(super) fn newer_than(&self, own: &Self, choice: &TableChoice) -> Option<TableChoice> {
        let candidates = match choice {
            TableChoice::All if self.all > own.all => return Some(TableChoice::All),
            TableChoice::All => Vec::from_iter(self.newer.keys()),
            TableChoice::Only(tables) => Vec::from_iter(tables),
        };
        let newer = Vec::from_iter(candidates.into_iter().filter(|table| self.get(table) > own.get(table)));
        (!newer.is_empty()).then(|| TableChoice::only(newer))
    }

    /// A line with the boot and the time of `all`, and one for each newer table, with its name at the end.
    pub(super) fn to_text(&self) -> String {
        let numbers = |stamp: &CopyStamp| format!("{} {}", stamp.boot, stamp.at.as_unix_micros());
        let newer = self.newer.iter().map(|(table, stamp)| format!("{} {table}", numbers(stamp)));
        Vec::from_iter([numbers(&self.all)].into_iter().chain(newer)).join("\n")
    }

    pub(super) fn from_text(text: &str) -> Option<Self> {
        let mut stamps = Self::default();
        for line in text.lines() {
            let mut words = line.splitn(3, ' ');
            let boot = words.next()?.parse().ok()?;
            let unix_us = words.next()?.parse().ok()?;
            let stamp = stamp_from_wire(peer::CopyStamp { boot, unix_us });
            match words.next() {
                Some(table) => drop(stamps.newer.insert(table.to_owned(), stamp)),
                None => stamps.all = stamp,
            }
        }
        Some(stamps)
    }

    /// `None` if the node that has answered keeps no tables.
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

pub(super) fn stamp_from_wire(stamp: peer::CopyStamp) -> CopyStamp {
    CopyStamp { boot: stamp.boot, at: WallTime::from_unix_micros(stamp.unix_us) }
}

pub(super) fn stamps_to_wire(stamps: &Stamps) -> Vec<TablesCopy> {
    stamps.iter().map(|(node, stamps)| stamps.to_wire(*node)).collect()
}

pub(super) fn stamps_from_wire(copies: &[TablesCopy]) -> Stamps {
    let read = |copy: &TablesCopy| {
        (
            NodeId::new(copy.node_id),
            TableStamps::from_wire(copy.stamp.unwrap_or_default(), &copy.newer_tables),
        )
    };
    copies.iter().map(read).collect()
}

/// The copies of nodes that have not answered themselves, as holder, node and stamps. The newest come first, so that
/// few tables are fetched twice.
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
