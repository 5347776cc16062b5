//! Starts and monitors the process of a Python model, and kills it together with its children.

use std::io::{self, IoSlice, PipeWriter};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rustix::io::retry_on_intr;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use starling_reason::Reason;

use super::model_log::ModelLog;
use super::run_folder::RunFolder;
use crate::VersionKey;
use crate::process::memory_guard::Registration;
use crate::process::process_groups::{Membership, ProcessGroups, group_bytes};

/// Longest time that a killed process takes to end, unless the system itself hangs.
const EXIT_TIME_MAX: Duration = Duration::from_secs(5);
/// Longest time from the close of a dying process's socket to its exit.
const DYING_TIME_MAX: Duration = Duration::from_secs(1);

/// The process and its children are killed when this is dropped, and also when the node ends or crashes.
pub(crate) struct ModelProcess {
    group: Pid,
    process_exit: Arc<ProcessExit>,
    /// The kernel kills the group when no process holds this end of the pipe any more.
    _lifeline: PipeWriter,
    _membership: Membership,
}

struct ProcessExit {
    state: Mutex<State>,
    ended: Condvar,
    /// Its `kill_reason` is set if the memory guard has killed the process.
    guard: Registration,
}

#[derive(Default)]
struct State {
    /// Whether the process was reaped, so that its PID may be reused.
    is_reaped: bool,
    is_killed_here: bool,
    /// Why the process has ended. It is set after the process is reaped and its last output is read.
    ending: Option<String>,
    /// The last output of the process. It may contain any caller's request data, so it is not part of `ending`.
    last_output: String,
    when_lost: Option<Box<dyn FnOnce(String) + Send>>,
}

impl ModelProcess {
    /// Starts the `command`, which gets the `memory` and works in the `folder`. Returns the process, and
    /// the socket to it.
    pub(super) fn start(
        command: Command,
        memory: BorrowedFd<'_>,
        folder: RunFolder,
        about: Option<VersionKey>,
        groups: &ProcessGroups,
    ) -> io::Result<(Arc<Self>, UnixStream)> {
        let (socket, child_socket) = UnixStream::pair()?;
        let (child_lifeline, lifeline) = io::pipe()?;
        let (output, child_output) = io::pipe()?;
        let log = ModelLog::follow(output, folder.model_path_prefix(), about)?;
        send_files(&socket, &[memory, child_lifeline.as_fd()])?;

        let child = spawn(command, child_socket, child_output)?;
        let group = Pid::from_child(&child);
        let guard = Registration::new(child.id());
        let process_exit = Arc::new(ProcessExit { state: Mutex::default(), ended: Condvar::new(), guard });
        let membership = groups.add(group.as_raw_pid());
        let process = Self {
            group,
            process_exit: Arc::clone(&process_exit),
            _lifeline: lifeline,
            _membership: membership,
        };

        let watched = socket.try_clone()?;
        thread::Builder::new().name("python watch".to_owned()).spawn(move || {
            process_exit.watch(child, &log, folder);
            // A child that has left the process group may still hold the other end of the socket. Without this
            // shutdown, a run would wait for its response forever.
            let _ = watched.shutdown(Shutdown::Both);
        })?;

        Ok((Arc::new(process), socket))
    }

    /// Kills the process and its children.
    pub(crate) fn kill(&self) {
        let mut state = self.process_exit.state.lock();
        if !state.is_reaped {
            state.is_killed_here = true;
            let _ = kill_process_group(self.group, Signal::KILL);
        }
    }

    /// Waits briefly for a process whose socket has broken. If it were killed first, the cause of its end would be lost.
    pub(super) fn after_exit(&self) -> &Self {
        let mut state = self.process_exit.state.lock();
        self.process_exit.ended.wait_while_for(&mut state, |state| state.ending.is_none(), DYING_TIME_MAX);
        self
    }

    /// Kills the process, if it still lives, and returns the reason for its end.
    pub(super) fn end(&self) -> String {
        self.kill();
        let mut state = self.process_exit.state.lock();
        self.process_exit.ended.wait_while_for(&mut state, |state| state.ending.is_none(), EXIT_TIME_MAX);
        state.ending.clone().unwrap_or_else(|| "its process was killed, and does not end".to_owned())
    }

    /// Like [`Self::end`], for a process that has not seen a request. Adds what it printed last, for the user who
    /// pushes the model.
    pub(super) fn end_loading(&self) -> Reason {
        let ending = self.end();
        match self.process_exit.state.lock().last_output.as_str() {
            "" => ending.into(),
            output => Reason::quoting(&ending, format!("{ending}: {output}")),
        }
    }

    /// Whether the process has loaded NVIDIA's driver. Blocking.
    pub(super) fn has_loaded_cuda(&self) -> bool {
        let maps = std::fs::read(format!("/proc/{}/maps", self.group.as_raw_pid())).unwrap_or_default();
        String::from_utf8_lossy(&maps).contains("/libcuda.so")
    }

    /// Reason why the process has ended; `None` while it lives.
    pub(super) fn ending(&self) -> Option<String> {
        self.process_exit.state.lock().ending.clone()
    }

    /// Memory of the process and its children; 0 if it has ended. Reads a file of every process of the machine.
    pub(super) fn memory_bytes(&self) -> u64 {
        group_bytes(self.group.as_raw_pid())
    }

    /// Calls `callback` with the reason if the process ends before this is dropped.
    pub(super) fn when_lost(&self, callback: impl FnOnce(String) + Send + 'static) {
        let mut state = self.process_exit.state.lock();
        match state.ending.clone() {
            Some(reason) => {
                drop(state);
                callback(reason);
            }
            None => state.when_lost = Some(Box::new(callback)),
        }
    }
}

impl Drop for ModelProcess {
    fn drop(&mut self) {
        self.process_exit.state.lock().when_lost = None;
        self.end();
    }
}

impl ProcessExit {
    /// Waits until the process has ended, and removes what is left of it.
    fn watch(&self, mut child: Child, log: &ModelLog, folder: RunFolder) {
        let group = Pid::from_child(&child);
        let _ = retry_on_intr(|| waitid(WaitId::Pid(group), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT));
        self.guard.release();
        let (status, is_killed_here) = {
            let mut state = self.state.lock();
            // Kill the remaining children before reaping the process, while the group's id cannot be reused yet.
            let _ = kill_process_group(group, Signal::KILL);
            state.is_reaped = true;
            (child.wait(), state.is_killed_here)
        };
        let ending = match (self.guard.kill_reason(), status) {
            (Some(reason), _) => format!("its process has ended: {reason}"),
            (None, Ok(status)) => describe(status, is_killed_here),
            (None, Err(error)) => format!("nothing is known about its process: {error}"),
        };
        let last_output = log.last_error_lines();
        drop(folder);
        let when_lost = {
            let mut state = self.state.lock();
            state.ending = Some(ending.clone());
            state.last_output = last_output;
            state.when_lost.take()
        };
        self.ended.notify_all();
        if let Some(callback) = when_lost {
            callback(ending);
        }
    }
}

/// The command holds the child's ends of the socket and pipe until it is dropped here. Otherwise EOF would
/// never be seen.
fn spawn(mut command: Command, socket: UnixStream, output: PipeWriter) -> io::Result<Child> {
    command.stdout(output.try_clone()?).stderr(output).stdin(OwnedFd::from(socket)).process_group(0).spawn()
}

/// Sends file descriptors over the socket, so that no other process that starts meanwhile inherits them.
fn send_files(socket: &UnixStream, files: &[BorrowedFd<'_>; 2]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut message = SendAncillaryBuffer::new(&mut space);
    message.push(SendAncillaryMessage::ScmRights(files));
    sendmsg(socket, &[IoSlice::new(&[0])], &mut message, SendFlags::empty())?;
    Ok(())
}

fn describe(status: ExitStatus, is_killed_here: bool) -> String {
    let reason = match status.signal() {
        Some(9) if is_killed_here => "it was ended".to_owned(),
        Some(9) => "something has killed it, perhaps because the machine has no memory left".to_owned(),
        _ => status.to_string(),
    };
    format!("its process has ended: {reason}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_exit_is_described_with_its_known_cause() {
        for (status, is_killed_here, expected) in [
            (9, true, "it was ended"),
            (9, false, "something has killed it, perhaps because the machine has no memory left"),
            (11, true, "signal: 11 (SIGSEGV)"),
            (3 << 8, false, "exit status: 3"),
        ] {
            let ending = describe(ExitStatus::from_raw(status), is_killed_here);
            assert_eq!(ending, format!("its process has ended: {expected}"));
        }
    }
}
