//! Controls a real `starling` process. It can be started, killed, paused, stopped and started again. The
//! process writes a ready file, which shows when it listens.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tokio::process::{Child, Command};

use crate::site::TestPaths;
use crate::wait;

/// Ports of a node. For 0, the system chooses a port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Ports {
    /// Open Inference Protocol over REST.
    pub rest: u16,
    /// Open Inference Protocol and administration over gRPC.
    pub grpc: u16,
    /// Prometheus and health.
    pub metrics: u16,
    /// Connections of other nodes.
    pub peer: u16,
}

/// Settings with which a node is started.
#[derive(Debug, Clone)]
pub struct NodeSpec {
    /// Name in reports and log files.
    pub name: String,
    /// Folder with the data, the ready file and the log.
    pub home: PathBuf,
    /// Address on which the node listens.
    pub host: Ipv4Addr,
    /// Address for other nodes, if it is not `host`.
    pub advertise: Option<Ipv4Addr>,
    pub ports: Ports,
    /// Additional flags of `starling serve`.
    pub args: Vec<String>,
    /// Additional environment variables.
    pub env: Vec<(String, OsString)>,
}

/// The file that a node writes once it listens, and again once it can answer.
#[derive(Debug, Clone, Deserialize)]
struct ReadyFile {
    ready: bool,
    #[serde(default)]
    node_id: Option<u64>,
    rest: String,
    grpc: String,
    metrics: String,
    peer: String,
}

/// A process that was started. Dropping the value kills it if it still runs.
#[derive(Debug)]
pub struct NodeProcess {
    spec: NodeSpec,
    child: Child,
    pid: Pid,
    ports: Ports,
    node_id: Option<u64>,
    detached: bool,
}

impl NodeProcess {
    /// Starts the process. Returns before it listens.
    pub fn spawn(paths: &TestPaths, spec: NodeSpec) -> Result<Self> {
        std::fs::create_dir_all(&spec.home)
            .with_context(|| format!("cannot create {}", spec.home.display()))?;

        let ready_file = spec.home.join("ready.json");
        match std::fs::remove_file(&ready_file) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }

        let log = open_log(&spec.home)?;
        let mut command = Command::new(&paths.binary);
        command
            .arg("serve")
            .arg("--data-dir")
            .arg(spec.home.join("data"))
            .arg("--ready-file")
            .arg(&ready_file)
            .args(["--host", &spec.host.to_string()])
            .args(["--rest-port", &spec.ports.rest.to_string()])
            .args(["--grpc-port", &spec.ports.grpc.to_string()])
            .args(["--metrics-port", &spec.ports.metrics.to_string()])
            .args(["--peer-port", &spec.ports.peer.to_string()]);

        if let Some(advertise) = spec.advertise {
            command.args(["--advertise", &advertise.to_string()]);
        }

        // The tests have no load balancer that needs time to notice the stop. A flag takes precedence over
        // this variable.
        command.env("STARLING_SHUTDOWN_DELAY", "0s");
        command.args(&spec.args).envs(spec.env.iter().map(|(name, value)| (name, value)));
        if let Some(library) = &paths.onnxruntime {
            command.env("ORT_DYLIB_PATH", library);
        }

        // The process gets its own group, so that Ctrl-C in a terminal reaches only this program, which then
        // stops the nodes itself.
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
        let child = command.spawn().with_context(|| format!("cannot start {}", paths.binary.display()))?;
        let pid = child
            .id()
            .and_then(|id| Pid::from_raw(i32::try_from(id).ok()?))
            .context("a process without an id")?;
        let ports = spec.ports;
        Ok(Self { spec, child, pid, ports, node_id: None, detached: false })
    }

    /// Waits until the servers listen. From then on the ports are known.
    pub async fn listening(&mut self, limit: Duration) -> Result<()> {
        let any_file = |_: &ReadyFile| true;
        self.wait_for_ready_file(limit, any_file).await
    }

    /// Waits until the node can answer.
    pub async fn ready(&mut self, limit: Duration) -> Result<()> {
        self.wait_for_ready_file(limit, |file| file.ready).await
    }

    /// Waits for a ready file that meets the condition, and stores its ports and node id.
    async fn wait_for_ready_file(
        &mut self,
        limit: Duration,
        is_sufficient: impl Fn(&ReadyFile) -> bool,
    ) -> Result<()> {
        let path = self.spec.home.join("ready.json");
        let deadline = tokio::time::Instant::now() + limit;
        loop {
            if let Some(file) = read_ready_file(&path)?
                && is_sufficient(&file)
            {
                self.ports = Ports {
                    rest: port_of(&file.rest)?,
                    grpc: port_of(&file.grpc)?,
                    metrics: port_of(&file.metrics)?,
                    peer: port_of(&file.peer)?,
                };
                self.node_id = file.node_id.filter(|id| *id != 0);
                return Ok(());
            }
            if let Some(status) = self.child.try_wait()? {
                bail!("{} ended with {status} before it was ready:\n{}", self.spec.name, self.log_tail());
            }
            if tokio::time::Instant::now() >= deadline {
                bail!("{} was not ready within {limit:?}:\n{}", self.spec.name, self.log_tail());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Sends SIGKILL, and waits until the process has ended.
    pub async fn kill(&mut self) -> Result<()> {
        self.signal(Signal::KILL)?;
        self.child.wait().await?;
        Ok(())
    }

    /// Sends SIGSTOP. The process stays alive but does nothing.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Sends SIGCONT.
    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Sends SIGTERM.
    pub fn send_sigterm(&self) -> Result<()> {
        self.signal(Signal::TERM)
    }

    /// Sends SIGTERM, and waits until the process has ended.
    pub async fn terminate(&mut self, limit: Duration) -> Result<ExitStatus> {
        self.send_sigterm()?;
        self.ended(limit).await
    }

    /// Waits until the process ends by itself.
    pub async fn ended(&mut self, limit: Duration) -> Result<ExitStatus> {
        match tokio::time::timeout(limit, self.child.wait()).await {
            Ok(status) => Ok(status?),
            Err(_) => Err(anyhow!("{} still runs after {limit:?}:\n{}", self.spec.name, self.log_tail())),
        }
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        kill_process(self.pid, signal).with_context(|| format!("{} cannot be signalled", self.spec.name))
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    pub fn pid(&self) -> u32 {
        self.pid.as_raw_nonzero().get().unsigned_abs()
    }

    /// Settings with which the process was started.
    pub fn spec(&self) -> &NodeSpec {
        &self.spec
    }

    /// Id of the node in the cluster, once the ready file contains it.
    pub fn node_id(&self) -> Option<u64> {
        self.node_id
    }

    pub fn ports(&self) -> Ports {
        self.ports
    }

    /// Address for gRPC clients.
    pub fn grpc(&self) -> SocketAddr {
        SocketAddr::from((self.spec.host, self.ports.grpc))
    }

    /// Address for REST clients.
    pub fn rest(&self) -> SocketAddr {
        SocketAddr::from((self.spec.host, self.ports.rest))
    }

    /// Address for Prometheus and health checks.
    pub fn metrics(&self) -> SocketAddr {
        SocketAddr::from((self.spec.host, self.ports.metrics))
    }

    /// Address for other nodes.
    pub fn peer(&self) -> SocketAddr {
        SocketAddr::from((self.spec.advertise.unwrap_or(self.spec.host), self.ports.peer))
    }

    /// Everything that the node has written to stdout and stderr since its first start.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.spec.home.join("node.log")).unwrap_or_default()
    }

    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }

    /// Leaves the process running when this program ends.
    pub fn detach(&mut self) {
        self.detached = true;
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if self.detached || !self.is_running() {
            return;
        }
        // SIGKILL works for a stopped process too.
        if let Err(error) = self.signal(Signal::KILL) {
            tracing::warn!(node = %self.spec.name, %error, "could not be killed");
            return;
        }
        // Until the process has ended, it holds its ports and the lock of its data directory.
        for _ in 0..200 {
            if !self.is_running() {
                return;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Runs `starling` with these arguments until it ends. Returns the exit code, and stdout together with
/// stderr.
pub async fn run_to_end(paths: &TestPaths, args: &[&str], limit: Duration) -> Result<(Option<i32>, String)> {
    let mut command = Command::new(&paths.binary);
    command.args(args).stdin(Stdio::null()).kill_on_drop(true);
    if let Some(library) = &paths.onnxruntime {
        command.env("ORT_DYLIB_PATH", library);
    }
    let output = tokio::time::timeout(limit, command.output())
        .await
        .map_err(|_| anyhow!("starling {} still runs after {limit:?}", args.join(" ")))??;
    let text =
        format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    Ok((output.status.code(), text))
}

/// Waits until nothing listens at an address.
pub async fn closed(address: SocketAddr, limit: Duration) -> Result<()> {
    wait::until(&format!("{address} to be closed"), limit, || async move {
        match tokio::net::TcpStream::connect(address).await {
            Ok(_) => bail!("a process still listens at {address}"),
            Err(_) => Ok(()),
        }
    })
    .await
}

fn open_log(home: &Path) -> Result<File> {
    let path = home.join("node.log");
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(&path)
        .with_context(|| format!("cannot open {}", path.display()))
}

fn read_ready_file(path: &Path) -> Result<Option<ReadyFile>> {
    let text = match std::fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    // The node writes the file atomically, so half a file would be a defect.
    let file = serde_json::from_slice(&text)
        .with_context(|| format!("{} has an unexpected format", path.display()))?;
    Ok(Some(file))
}

fn port_of(address: &str) -> Result<u16> {
    let (_, port) = address.rsplit_once(':').with_context(|| format!("{address:?} has no port"))?;
    port.parse().with_context(|| format!("{address:?} has no port"))
}

/// Child processes of a process, such as those in which a node runs jobs.
pub fn children(parent_pid: u32) -> Vec<u32> {
    let processes = procfs::process::all_processes().into_iter().flatten().flatten();
    let children =
        processes.filter(|process| process.stat().is_ok_and(|stat| stat.ppid.cast_unsigned() == parent_pid));
    children.map(|process| process.pid.cast_unsigned()).collect()
}
