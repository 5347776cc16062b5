//! Derives the required content of the log after a crash from the notes on requests and acknowledgements.

use std::collections::{BTreeMap, BTreeSet};

use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::impls::leader_id_adv::LeaderId;
use openraft::{LogId, Vote};
use starling_raft::consensus::raft_types::TypeConfig;

use crate::workload::{LogRequest, content};

/// All requests so far. The acknowledged ones are applied.
#[derive(Debug, Default, Clone)]
pub(crate) struct LogModel {
    entries: BTreeMap<u64, Version>,
    /// Entries that a truncation removed and whose index has had no acknowledged entry since.
    truncated: BTreeMap<u64, Vec<Version>>,
    vote: Option<VoteOf<TypeConfig>>,
    marked: bool,
    /// Purges may happen late, so entries up to this index may or may not be there.
    purged_to: Option<u64>,
    unacknowledged: BTreeMap<u64, LogRequest>,
}

/// Identifies the entry at an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Version {
    term: u64,
    bytes: usize,
}

pub(crate) struct ReopenedLog {
    pub(crate) entries: Vec<EntryOf<TypeConfig>>,
    pub(crate) last_log_id: Option<LogIdOf<TypeConfig>>,
    pub(crate) purged: Option<LogIdOf<TypeConfig>>,
    pub(crate) vote: Option<VoteOf<TypeConfig>>,
    pub(crate) marked: bool,
}

impl LogModel {
    pub(crate) fn note(&mut self, line: &str) {
        let mut words = line.split_whitespace();
        let verb = words.next().unwrap();
        let id = words.next().unwrap().parse().unwrap();
        match verb {
            "ask" => {
                let request = LogRequest::parse(words);
                if let LogRequest::Purge { index, .. } = request {
                    self.purged_to = self.purged_to.max(Some(index));
                }
                self.unacknowledged.insert(id, request);
            }
            "done" => {
                let request = self.unacknowledged.remove(&id).unwrap();
                self.settle(&request);
            }
            other => panic!("an unknown note: {other}"),
        }
    }

    fn settle(&mut self, request: &LogRequest) {
        match *request {
            LogRequest::Vote { term, node, committed } => self.vote = Some(vote(term, node, committed)),
            LogRequest::Append { term, first, count, bytes } => {
                for index in first..first + count {
                    self.entries.insert(index, Version { term, bytes });
                    self.truncated.remove(&index);
                }
            }
            LogRequest::Truncate { from } => {
                for (index, version) in self.entries.split_off(&from) {
                    self.truncated.entry(index).or_default().push(version);
                }
            }
            LogRequest::Purge { .. } => {}
            LogRequest::Marker => self.marked = true,
        }
    }

    /// Returns `Err(why)` if an acknowledged write is gone, or if something is there that was never
    /// requested. A disk that lies may also bring back truncated entries, as long as no other entry was
    /// acknowledged in their place. This breaks no promise, and the leader truncates them again.
    pub(crate) fn check(&self, found: &ReopenedLog, the_disk_lies: bool) -> Result<(), String> {
        self.check_vote(found)?;
        if self.marked && !found.marked {
            return Err("the marker is gone".to_owned());
        }
        if let Some(purged) = found.purged
            && Some(purged.index) > self.purged_to
        {
            return Err(format!("purged to {purged}, which nobody asked for"));
        }

        let there: BTreeMap<u64, &EntryOf<TypeConfig>> =
            found.entries.iter().map(|entry| (entry.log_id.index, entry)).collect();
        let first = found.purged.map_or(0, |purged| purged.index + 1);
        if there.keys().copied().ne(first..first + there.len() as u64) {
            return Err("there is a gap".to_owned());
        }
        let last = found.entries.last().map(|entry| entry.log_id).or(found.purged);
        if found.last_log_id != last {
            return Err(format!("the log says it ends with {:?}, but {last:?} is last", found.last_log_id));
        }

        for (index, entry) in &there {
            let mut allowed = self.allowed_at(*index);
            if the_disk_lies {
                allowed.extend(self.truncated.get(index).into_iter().flatten());
            }
            if !allowed.iter().any(|version| matches_version(entry, *version)) {
                return Err(format!("entry {} is none of {allowed:?}", entry.log_id));
            }
        }
        for index in self.required() {
            if !there.contains_key(&index) {
                return Err(format!("entry {index} was acknowledged and is gone"));
            }
        }
        Ok(())
    }

    fn check_vote(&self, found: &ReopenedLog) -> Result<(), String> {
        let mut allowed = vec![self.vote];
        for request in self.unacknowledged.values() {
            if let LogRequest::Vote { term, node, committed } = *request {
                allowed.push(Some(vote(term, node, committed)));
            }
        }
        if allowed.contains(&found.vote) {
            return Ok(());
        }
        Err(format!("the vote is {:?}, expected one of {allowed:?}", found.vote))
    }

    fn allowed_at(&self, index: u64) -> Vec<Version> {
        let mut allowed: Vec<_> = self.entries.get(&index).copied().into_iter().collect();
        for request in self.unacknowledged.values() {
            if let LogRequest::Append { term, first, count, bytes } = *request
                && (first..first + count).contains(&index)
            {
                allowed.push(Version { term, bytes });
            }
        }
        allowed
    }

    /// Indices whose entries must be there.
    fn required(&self) -> BTreeSet<u64> {
        let cut = self.unacknowledged.values().filter_map(|request| match request {
            LogRequest::Truncate { from } => Some(*from),
            _ => None,
        });
        let end = cut.min().unwrap_or(u64::MAX);
        let start = self.purged_to.map_or(0, |purged| purged + 1);
        self.entries.keys().copied().filter(|index| (start..end).contains(index)).collect()
    }
}

fn vote(term: u64, node: u64, committed: bool) -> VoteOf<TypeConfig> {
    if committed { Vote::new_committed(term, node) } else { Vote::new(term, node) }
}

fn matches_version(entry: &EntryOf<TypeConfig>, version: Version) -> bool {
    let index = entry.log_id.index;
    entry.log_id == LogId::new(LeaderId { term: version.term, node_id: 1 }, index)
        && entry.payload == content(version.term, index, version.bytes)
}
