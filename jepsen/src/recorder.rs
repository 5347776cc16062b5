//! Collects the history of a run in memory, and appends each line to its file at once.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde::Serialize;

use crate::event::{HistoryEvent, RunHeader};
use crate::history::RunHistory;
use crate::operation::Operation;

/// The clock and the history of a run. Clones share both.
#[derive(Debug, Clone)]
pub struct RunRecorder {
    started: Instant,
    recording: Arc<Mutex<Recording>>,
}

#[derive(Debug)]
struct Recording {
    history: RunHistory,
    file: File,
    /// The first failure to write. It is reported at the end.
    failure: Option<std::io::Error>,
}

impl RunRecorder {
    /// Creates the file, and starts the clock.
    pub fn create(path: &Path, run: RunHeader) -> Result<Self> {
        let file = File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
        let recording = Recording { history: RunHistory::default(), file, failure: None };
        let recorder = Self { started: Instant::now(), recording: Arc::new(Mutex::new(recording)) };
        recorder.record(HistoryEvent::Run(run));
        Ok(recorder)
    }

    pub fn now_ns(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    pub fn record(&self, event: HistoryEvent) {
        let mut recording = self.recording.lock();
        recording.append(&event);
        recording.history.add(event);
    }

    pub fn record_operation(&self, operation: Operation) {
        let mut recording = self.recording.lock();
        recording.append(&operation);
        recording.history.operations.push(operation);
    }

    /// Passes the history so far to a function. All clients wait meanwhile.
    pub fn read<T>(&self, read: impl FnOnce(&RunHistory) -> T) -> T {
        read(&self.recording.lock().history)
    }

    /// Marks the history as complete, and returns it.
    pub fn finish(&self) -> Result<RunHistory> {
        self.record(HistoryEvent::End { at_ns: self.now_ns() });
        let mut recording = self.recording.lock();
        match recording.failure.take() {
            Some(error) => Err(error).context("cannot write the history file"),
            None => Ok(std::mem::take(&mut recording.history)),
        }
    }
}

impl Recording {
    fn append(&mut self, line: &impl Serialize) {
        let written = serde_json::to_vec(line).map_err(std::io::Error::from).and_then(|mut bytes| {
            bytes.push(b'\n');
            self.file.write_all(&bytes)
        });
        if let Err(error) = written {
            self.failure.get_or_insert(error);
        }
    }
}
