//! Makes a backup older, for `make bench-age`: `aged_backup FOLDER MODEL DAYS`.
//!
//! FOLDER has the unpacked files of a backup. This adds a change of the model's route for every ten seconds of so many
//! days, as a permanent bandit writes them. The model needs two ready versions.

use std::error::Error;
use std::path::PathBuf;

use prost::Message;
use starling_domain::{
    Command, EntryContext, LogIndex, Ordinal, PartsPerMillion, Principal, RequestId, RouteCommand,
    VersionRef, WallTime,
};
use starling_proto::peer::SnapshotMeta;
use starling_raft::cluster_node::backup::SNAPSHOT_NAME;
use starling_raft::log::history::{History, HistoryOptions, HistoryRecord};
use starling_raft::log::snapshot_file::{SnapshotContents, read_snapshot, write_snapshot};
use uuid::Uuid;

const STEP_MICROS: u64 = 10_000_000;
const STEPS_PER_DAY: u64 = 8_640;
/// The size to which a running node merges its segments.
const SEGMENT_BYTES: u64 = 4 << 20;
const EVENTS_PER_APPEND: usize = 1_000;

fn main() -> Result<(), Box<dyn Error>> {
    let [folder, model, days] = &Vec::from_iter(std::env::args().skip(1))[..] else {
        return Err("usage: aged_backup FOLDER MODEL DAYS".into());
    };
    let folder = PathBuf::from(folder);
    let steps = days.parse::<u64>()? * STEPS_PER_DAY;
    let SnapshotContents { meta_bytes, mut state, .. } = read_snapshot(&folder.join(SNAPSHOT_NAME))?;
    let mut meta = SnapshotMeta::decode(&meta_bytes[..])?;
    let last = &mut meta.last_log_id.as_mut().ok_or("the backup has no log index")?.index;
    // The backup's segments have the names that a history expects.
    let options = HistoryOptions { segment_bytes: SEGMENT_BYTES, ..HistoryOptions::default() };
    let mut history = History::open(&folder, options)?;

    let started = state.cluster.wall_time.as_unix_micros() - steps * STEP_MICROS;
    let mut records = Vec::new();
    for step in 0..steps {
        *last += 1;
        let context = EntryContext {
            log_index: LogIndex::new(*last),
            log_time: state.cluster.log_time.plus_micros(STEP_MICROS),
            wall_time: WallTime::from_unix_micros(started + step * STEP_MICROS),
            principal: Principal::local(),
            request_id: RequestId::new(Uuid::from_u128(step.into())),
        };
        // Varies between 40% and 60%. The prime factor scatters the values.
        let share = u32::try_from(400_000 + step * 7_919 % 200_000)?;
        let weights = [(1, share), (2, 1_000_000 - share)].into_iter().filter_map(|(ordinal, ppm)| {
            Some((VersionRef::Ordinal(Ordinal::new(ordinal)), PartsPerMillion::new(ppm).ok()?))
        });
        let command =
            RouteCommand::Set { model: model.parse()?, weights: weights.collect(), expected_epoch: None };
        let (events, outcome) = state.apply(&context, &Command::Route(command));
        outcome?;
        records.extend(events.into_iter().map(|event| HistoryRecord::new(&context, event)));
        if records.len() >= EVENTS_PER_APPEND {
            history.append(&std::mem::take(&mut records))?;
        }
    }
    history.append(&records)?;
    history.seal()?;
    write_snapshot(&folder.join(SNAPSHOT_NAME), &meta.encode_to_vec(), &state, &history.segments())?;
    Ok(())
}
