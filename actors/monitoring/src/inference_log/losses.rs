//! Builds the warnings (notes) that queries show about logged rows that were lost, because a node was removed or was
//! restored from an older disk.
//!
//! Such a note never makes a measurement incomplete. The rows do not come back, so one killed machine would otherwise
//! block quality gates, and keep alerts from resolving, for their whole window.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use jiff::Timestamp;
use starling_domain::handover::Loss;
use starling_domain::{CopyStamp, LogIndex, NodeId, predecessors};
use starling_resources::all_of;

use super::Capture;
use super::copies::copy_stamps::UNSTAMPED;
use super::copies::foreign_tables::id_in_later_clusters;
use super::node_log::InferenceLogInner;
use super::retention::retentions;

/// The cluster notices an unresponsive node within this time.
const NOTICED_WITHIN: Duration = Duration::from_mins(1);
/// Maximum number of node ids that a note lists.
const NAMED_MAX: usize = 3;

/// Times in microseconds since 1970.
pub(super) type Period = Range<i64>;
pub(super) const ALL_TIME: Period = i64::MIN..i64::MAX;

/// Rows that a node has logged in a period, and that no member has.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LostRows {
    node: NodeId,
    /// Number of affected nodes: `node`, plus one for each earlier loss that was merged into this one.
    nodes: u64,
    /// True if the node was restored from an older disk, and false if it was removed.
    is_restored: bool,
    period: Period,
    /// Index of the Raft log entry that recorded the loss.
    index: LogIndex,
}

/// The rows of one model that a query reads.
#[derive(Debug, Clone)]
struct Read {
    period: Period,
    /// Index of the Raft log entry that turned on logging for the model. Earlier losses cannot affect the model. If the
    /// entry is unknown, this is the default index, so that every loss counts.
    logs_since: LogIndex,
}

impl InferenceLogInner {
    /// Returns the note for a query about these models and this period. This node's replicas of other nodes' inference
    /// logs must be up to date.
    pub(super) fn note_on_losses(&self, models: &[&str], period: &Period) -> Option<String> {
        let state = self.consensus.applied().state;
        // The journal buffers rows that are in no table yet. When a node was last seen, they were at most this old.
        let journal_age_max = self.config.interval * 2 + NOTICED_WITHIN;
        let to_lost_rows = |loss: &Loss| {
            let has_tables_elsewhere = self.config.location.is_some() || loss.is_non_voting;
            if has_tables_elsewhere {
                lost_journal_rows(loss, journal_age_max)
            } else {
                // If the cluster was restored from a backup after the loss, the node's copy may have another id.
                let restored = predecessors::writer_of(&state, loss.index)
                    .and_then(|cluster| self.stamps_of(id_in_later_clusters(cluster.uuid(), loss.node_id)));
                let stamps = restored.or_else(|| self.stamps_of(loss.node_id)).unwrap_or_default();
                lost_table_rows(loss, models.iter().map(|model| stamps.get(model)).min())
            }
        };
        let lost_rows = Vec::from_iter(state.members.handovers.losses().map(to_lost_rows));

        if lost_rows.is_empty() {
            return None;
        }

        let now = Timestamp::now().as_microsecond();
        let retentions = retentions(&state);
        let read = |model: &&str| {
            let capture = all_of::<Capture>(&state).find(|capture| capture.key.name.as_str() == *model);
            let keep = retentions.get(*model).copied().flatten();
            let kept_from = keep.map_or(i64::MIN, |keep| now.saturating_sub(micros(keep)));
            // The model may have been logged before its present `Capture` was created, at the Raft log index `uid`.
            let earlier = state.members.handovers.logging_since().find(|(name, _)| name.as_str() == *model);
            let logs_since =
                earlier.map(|(_, since)| *since).or_else(|| Some(capture?.uid)).unwrap_or_default();
            Read { period: period.start.max(kept_from)..period.end, logs_since }
        };

        note(&lost_rows, &Vec::from_iter(models.iter().map(read)))
    }
}

pub(super) fn micros(span: Duration) -> i64 {
    i64::try_from(span.as_micros()).unwrap_or(i64::MAX)
}

/// For a node that kept tables on its disk. `copy` says when they were last replicated to another node. All later rows
/// are lost. If the node was restored from a disk snapshot, the time of that snapshot counts instead.
fn lost_table_rows(loss: &Loss, copy: Option<CopyStamp>) -> LostRows {
    let copied = copy.filter(|stamp| *stamp > UNSTAMPED).map(|stamp| stamp.at);
    // If another node left after that copy or disk state, it may have handed over its rows to the lost node. Those rows
    // can be of any age, so the lost period then has no start.
    let from = loss.restored_to.or(copied).filter(|from| *from >= loss.last_handover.min(loss.last_seen));
    lost_rows_since(loss, from.map_or(i64::MIN, |at| at.as_unix_micros().cast_signed()))
}

/// For a node that wrote its rows elsewhere: only its journal is lost, which reaches back by at most `duration`.
fn lost_journal_rows(loss: &Loss, duration: Duration) -> LostRows {
    lost_rows_since(loss, loss.last_seen.as_unix_micros().cast_signed().saturating_sub(micros(duration)))
}

/// `from` is in microseconds since 1970, or `i64::MIN` if rows of any age may be lost.
fn lost_rows_since(loss: &Loss, from: i64) -> LostRows {
    // The periods of the earlier losses that were merged into this one are no longer known.
    let from = if loss.merged > 0 { i64::MIN } else { from };
    let period = from..loss.last_seen.as_unix_micros().cast_signed();
    LostRows {
        node: loss.node_id,
        nodes: u64::from(loss.merged) + 1,
        is_restored: loss.restored_to.is_some(),
        period,
        index: loss.index,
    }
}

fn note(lost_rows: &[LostRows], reads: &[Read]) -> Option<String> {
    let affects_query = |lost: &&LostRows| {
        reads.iter().any(|Read { period, logs_since }| {
            let periods_overlap = lost.period.start.max(period.start) < lost.period.end.min(period.end);
            *logs_since < lost.index && periods_overlap
        })
    };
    let (restored, removed): (Vec<_>, Vec<_>) =
        lost_rows.iter().filter(affects_query).partition(|lost| lost.is_restored);
    let notes = [
        sentence(&removed, "removed without handing over", ["its inference log", "their inference logs"]),
        sentence(&restored, "restored from", ["an older disk", "older disks"]).map(|note| {
            format!("{note}; rows that were forgotten in that time may be back, so repeat those erasures")
        }),
    ];
    notes.into_iter().flatten().reduce(|first, second| format!("{first}; {second}"))
}

/// Describes losses with a common cause, as in "… because node 3 was restored from an older disk". There, `happened` is
/// "restored from" and `singular` is "an older disk". Returns `None` if there are no losses.
fn sentence(affected: &[&LostRows], happened: &str, [singular, plural]: [&str; 2]) -> Option<String> {
    let from = affected.iter().map(|lost| lost.period.start).min()?;
    // Rounded up to a full second.
    let until = time(affected.iter().map(|lost| lost.period.end.saturating_add(999_999)).max()?);
    let when = if from == i64::MIN {
        format!("before {until}")
    } else {
        format!("between {} and {until}", time(from))
    };
    let mut seen = BTreeSet::new();
    let distinct = Vec::from_iter(affected.iter().rev().filter(|lost| seen.insert(lost.node)));
    let named = Vec::from_iter(distinct.iter().take(NAMED_MAX).map(|lost| lost.node.to_string()));
    let more = distinct.iter().map(|lost| lost.nodes).sum::<u64>() - named.len() as u64;
    let nodes = match (&named[..], more) {
        ([node], 0) => format!("node {node} was {happened} {singular}"),
        (_, 0) => format!("nodes {} were {happened} {plural}", named.join(", ")),
        _ => format!("nodes {} and {more} more were {happened} {plural}", named.join(", ")),
    };
    Some(format!("rows that were logged {when} may be missing, because {nodes}"))
}

fn time(micros: i64) -> Timestamp {
    Timestamp::from_second(micros / 1_000_000).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use starling_domain::WallTime;

    use super::*;

    const MINUTE: i64 = 60_000_000;

    fn at(minute: i64) -> WallTime {
        WallTime::from_unix_micros((minute * MINUTE).cast_unsigned())
    }

    /// Last seen at minute 30, and removed at log index 100.
    fn loss(node: u64) -> Loss {
        Loss {
            node_id: NodeId::new(node),
            is_non_voting: false,
            last_seen: at(30),
            restored_to: None,
            last_handover: at(10),
            index: LogIndex::new(100),
            merged: 0,
        }
    }

    fn read(minutes: Range<i64>, logs_since: u64) -> [Read; 1] {
        [Read { period: minutes.start * MINUTE..minutes.end * MINUTE, logs_since: LogIndex::new(logs_since) }]
    }

    #[test]
    fn a_loss_reaches_from_the_newest_copy_to_the_last_sign_of_its_node() {
        let copied_at = |minute| [lost_table_rows(&loss(7), Some(CopyStamp { boot: 1, at: at(minute) }))];
        assert_eq!(
            note(&copied_at(20), &read(0..21, 5)).unwrap(),
            "rows that were logged between 1970-01-01T00:20:00Z and 1970-01-01T00:30:00Z may be missing, because node 7 was removed without handing over its inference log"
        );
        for (lost_rows, reads, reason) in [
            (copied_at(20), read(0..20, 5), "the copy has the period"),
            (copied_at(20), read(30..60, 5), "the node was gone"),
            (copied_at(20), read(0..60, 101), "the model began to log later"),
            (copied_at(30), read(0..60, 5), "the holder of the last copy is back"),
            ([lost_journal_rows(&loss(7), NOTICED_WITHIN)], read(0..29, 5), "the bucket has the period"),
        ] {
            assert_eq!(note(&lost_rows, &reads), None, "{reason}");
        }
    }

    #[test]
    fn a_loss_reaches_back_without_end_if_the_node_may_have_inherited_rows_since() {
        let copied_at = |minute| lost_table_rows(&loss(7), Some(CopyStamp { boot: 1, at: at(minute) }));
        let restored_to = |minute| lost_table_rows(&Loss { restored_to: Some(at(minute)), ..loss(7) }, None);
        for lost_rows_since in [&copied_at as &dyn Fn(i64) -> LostRows, &restored_to] {
            assert_eq!([9, 11].map(|minute| lost_rows_since(minute).period.start), [i64::MIN, 11 * MINUTE]);
        }
    }

    #[test]
    fn losses_share_a_note_and_those_without_a_known_start_reach_back_without_end() {
        let merged = lost_journal_rows(&Loss { merged: 4, ..loss(1) }, NOTICED_WITHIN);
        let lost_rows = [merged, lost_table_rows(&loss(2), None), lost_table_rows(&loss(3), Some(UNSTAMPED))];
        assert_eq!(
            note(&lost_rows, &read(0..1, 5)).unwrap(),
            "rows that were logged before 1970-01-01T00:30:00Z may be missing, because nodes 3, 2, 1 and 4 more were removed without handing over their inference logs"
        );
    }
}
