//! The data plane runs one current-thread runtime for each core, each on its own thread. Connections of
//! clients are assigned to the cores in turn, and so are the connections on which peers forward predictions.
//! Calls for administration and feedback arrive here and run on the control runtime. Raft and gossip do not
//! use the data plane, so a saturated data plane delays no heartbeat.
//!
//! The data plane stops in three steps, so that a client sees refused connections but never a broken request.
//! First, the acceptors take the connections that are already waiting, and close their ports. Then everything
//! continues for a moment, while HTTP/1.1 responses have `Connection: close`. Last, each connection ends once
//! its requests are answered.

pub mod certificates;
mod client_stream;
mod connection;
mod header_tracker;
mod idle_reaper;
mod lingering_close;
pub mod validity;
mod write_coalescing;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::net::sockopt;
use starling_raft::peers::peer_stream::PeerStream;
use starling_serving::request::serve::PeerInferenceService;
use starling_serving::scheduling::local::{core, reply_queues};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use connection::{HttpVersions, Port};

use connection::{AcceptedConnection, ConnectionState, serve_connection};
use idle_reaper::{IdleReaper, POLL_INTERVAL};
use write_coalescing::flush_each_tick;

use crate::config::Settings;
use crate::node::LAME_DUCK;

/// Number of accepted connections that may wait for one core.
const CONNECTIONS_WAITING_MAX: usize = 256;
/// A core counts as stalled if a connection has waited for it this long.
const STALL_THRESHOLD: Duration = Duration::from_millis(10);
/// Pause after a failed accept, usually because of too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
const CORE_CHECK_INTERVAL: Duration = SECOND;
/// The kernel measures the time between TCP keepalive probes in whole seconds.
const SECOND: Duration = Duration::from_secs(1);

/// Number of runtimes of the data plane: the configured one, or one for each core.
pub fn thread_count(settings: &Settings) -> usize {
    match usize::try_from(settings.data_plane_threads) {
        Ok(given) if given > 0 => given,
        _ => std::thread::available_parallelism().map_or(1, NonZeroUsize::get),
    }
}

/// Connections on which peers forward predictions, with the service that handles them.
pub struct Forwarding {
    pub connections: mpsc::Receiver<PeerStream>,
    pub service: PeerInferenceService,
}

pub struct DataPlane {
    cores: Vec<JoinHandle<()>>,
    /// The runtime of each core.
    pub runtimes: Vec<Handle>,
    acceptors: JoinSet<()>,
    close_ports: CancellationToken,
    end_connections: CancellationToken,
}

impl DataPlane {
    /// Starts `threads` runtimes, which serve `ports` and the connections of peers. The acceptors run on
    /// `control`.
    pub fn start(
        threads: usize,
        ports: Vec<(TcpListener, Arc<Port>)>,
        forwarding: Option<Forwarding>,
        control: &Handle,
    ) -> io::Result<Self> {
        let end_connections = CancellationToken::new();
        let mut queues = Vec::with_capacity(threads);
        let mut cores = Vec::with_capacity(threads);
        let mut runtimes = Vec::with_capacity(threads);
        for index in 0..threads {
            let (sender, receiver) = mpsc::channel(CONNECTIONS_WAITING_MAX);
            let (core, runtime) = start_core(index, receiver, end_connections.clone())?;
            cores.push(core);
            runtimes.push(runtime);
            queues.push(CoreQueue::new(sender));
        }

        let close_ports = CancellationToken::new();
        let mut acceptors = JoinSet::new();
        let queues: Arc<[CoreQueue]> = queues.into();
        if let Some(forwarding) = forwarding {
            // Peers have a distributor of their own, so that the connections of clients are spread evenly.
            let distributor = Distributor::new(Arc::clone(&queues));
            acceptors.spawn_on(accept_forwarding(forwarding, distributor, close_ports.clone()), control);
        }

        let distributor = Arc::new(Distributor::new(queues));
        let _entered = control.enter();

        for (listener, port) in ports {
            let listener = tokio::net::TcpListener::from_std(listener)?;
            let acceptor = accept(listener, port, distributor.clone(), close_ports.clone());
            acceptors.spawn_on(acceptor, control);
        }

        Ok(Self { cores, runtimes, acceptors, close_ports, end_connections })
    }

    /// Serves a port on the control runtime, separate from predictions.
    pub fn start_on_control(listener: TcpListener, port: Arc<Port>, control: &Handle) -> io::Result<Self> {
        let end_connections = CancellationToken::new();
        let close_ports = CancellationToken::new();
        let (sender, receiver) = mpsc::channel(CONNECTIONS_WAITING_MAX);
        let distributor = Arc::new(Distributor::new(Arc::new([CoreQueue::new(sender)])));
        let _entered = control.enter();
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let mut acceptors = JoinSet::new();
        acceptors.spawn_on(accept(listener, port, distributor, close_ports.clone()), control);
        // This task ends once its acceptor has ended.
        control.spawn(serve_core(receiver, end_connections.clone()));
        Ok(Self { cores: Vec::new(), runtimes: Vec::new(), acceptors, close_ports, end_connections })
    }

    /// Resolves if a part of the data plane has ended unexpectedly.
    pub async fn has_failed(&mut self) {
        while !self.cores.iter().any(JoinHandle::is_finished) {
            if tokio::time::timeout(CORE_CHECK_INTERVAL, self.acceptors.join_next()).await.is_ok() {
                return;
            }
        }
    }

    /// Stops in the three steps that the module describes. Requests that are not answered after `grace` are
    /// aborted.
    pub async fn stop(mut self, grace: Duration) {
        self.close_ports.cancel();
        while self.acceptors.join_next().await.is_some() {}
        tokio::time::sleep(LAME_DUCK.min(grace / 2)).await;
        self.end_connections.cancel();
        let joined = join(self.cores);
        if tokio::time::timeout(grace, joined).await.is_err() {
            tracing::warn!(?grace, "requests were still running after the grace period and are aborted");
        }
    }
}

/// Resolves when all threads have ended. A plain thread joins them, because a blocking task would delay the runtime's
/// shutdown.
fn join(cores: Vec<JoinHandle<()>>) -> oneshot::Receiver<()> {
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || {
        for core in cores {
            if core.join().is_err() {
                tracing::error!("a thread of the data plane has panicked");
            }
        }
        // The receiver may be gone already.
        let _ = sender.send(());
    });
    receiver
}

/// A connection that is handed to a core.
enum Connection {
    Client(AcceptedConnection),
    Peer(PeerStream, PeerInferenceService),
}

/// Assigns connections to the cores round-robin.
struct Distributor {
    core_queues: Arc<[CoreQueue]>,
    next: AtomicUsize,
}

/// Queue of connections that wait for one core.
struct CoreQueue {
    sender: mpsc::Sender<Connection>,
    opened: Instant,
    /// Time at which the queue last became non-empty, in microseconds since `opened`.
    since_micros: AtomicU64,
}

/// Whether a core can take a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CoreState {
    Free,
    /// A connection has been waiting for a while.
    Stalled,
    Full,
}

impl Distributor {
    fn new(core_queues: Arc<[CoreQueue]>) -> Self {
        Self { core_queues, next: AtomicUsize::new(0) }
    }

    async fn distribute(&self, connection: Connection) {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let core = next_core(turn, self.core_queues.len(), |core| self.core_queues[core].state());
        if self.core_queues[core].enqueue(connection).await.is_err() {
            tracing::error!(core, "a thread of the data plane is gone; the connection is dropped");
        }
    }
}

impl CoreQueue {
    fn new(sender: mpsc::Sender<Connection>) -> Self {
        Self { sender, opened: Instant::now(), since_micros: AtomicU64::new(0) }
    }

    async fn enqueue(&self, connection: Connection) -> Result<(), mpsc::error::SendError<Connection>> {
        if self.sender.capacity() == self.sender.max_capacity() {
            self.since_micros.store(self.opened.elapsed().as_micros() as u64, Ordering::Relaxed);
        }
        self.sender.send(connection).await
    }

    fn state(&self) -> CoreState {
        let since = Duration::from_micros(self.since_micros.load(Ordering::Relaxed));
        match self.sender.capacity() {
            0 => CoreState::Full,
            capacity if capacity == self.sender.max_capacity() => CoreState::Free,
            _ if self.opened.elapsed().saturating_sub(since) < STALL_THRESHOLD => CoreState::Free,
            _ => CoreState::Stalled,
        }
    }
}

/// Chooses the next core in turn. A core that is stalled is skipped if another one is free, since a model run
/// inside a single operator cannot be interrupted.
fn next_core(turn: usize, cores: usize, state: impl Fn(usize) -> CoreState) -> usize {
    let first = |wanted| (0..cores).map(|step| (turn + step) % cores).find(|core| state(*core) == wanted);
    first(CoreState::Free).or_else(|| first(CoreState::Stalled)).unwrap_or_else(|| turn % cores.max(1))
}

/// Stops taking connections once the ports are closed. Peers then fall back to ordinary gRPC calls.
async fn accept_forwarding(forwarding: Forwarding, distributor: Distributor, close: CancellationToken) {
    let Forwarding { mut connections, service } = forwarding;
    loop {
        let taken = tokio::select! {
            taken = connections.recv() => taken,
            () = close.cancelled() => return,
        };
        let Some(stream) = taken else { return };
        distributor.distribute(Connection::Peer(stream, service.clone())).await;
    }
}

async fn accept(
    listener: tokio::net::TcpListener,
    port: Arc<Port>,
    distributor: Arc<Distributor>,
    close: CancellationToken,
) {
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = close.cancelled() => break,
        };
        take(accepted, &port, &distributor).await;
    }
    // Serve the connections that are still in the listen backlog, because closing the port would reset them.
    while let Some(accepted) = try_accept(&listener).await {
        take(accepted, &port, &distributor).await;
    }
}

/// Returns a connection that is waiting to be accepted, without waiting for one.
async fn try_accept(
    listener: &tokio::net::TcpListener,
) -> Option<io::Result<(tokio::net::TcpStream, SocketAddr)>> {
    tokio::time::timeout(Duration::from_millis(1), listener.accept()).await.ok()
}

/// Configures an accepted socket and hands it to a core, or drops it if the port has too many connections.
async fn take(
    accepted: io::Result<(tokio::net::TcpStream, SocketAddr)>,
    port: &Arc<Port>,
    distributor: &Distributor,
) {
    let connection = accepted.and_then(|(stream, peer)| {
        stream.set_nodelay(true)?;
        enable_keepalive(&stream, port.timeout.write_stall)?;
        Ok((stream.into_std()?, peer))
    });
    let (stream, peer) = match connection {
        Ok(connection) => connection,
        Err(error) => {
            tracing::warn!(port = port.name, %error, "a connection was not accepted");
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            return;
        }
    };
    if let Some(permit) = port.try_acquire() {
        distributor
            .distribute(Connection::Client(AcceptedConnection { stream, peer, port: port.clone(), permit }))
            .await;
    }
}

/// Makes the kernel close connections whose client does not respond for `client_timeout`: a lost machine
/// sends no FIN, and a client that never reads blocks the responses.
fn enable_keepalive(stream: &tokio::net::TcpStream, client_timeout: Duration) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    // Probing starts after two thirds of the timeout, which leaves time for three probes.
    sockopt::set_tcp_keepidle(stream, (client_timeout * 2 / 3).max(SECOND))?;
    sockopt::set_tcp_keepintvl(stream, (client_timeout / 9).max(SECOND))?;
    let millis = u32::try_from(client_timeout.as_millis()).unwrap_or(u32::MAX);
    sockopt::set_tcp_user_timeout(stream, millis)?;
    Ok(())
}

fn start_core(
    index: usize,
    connections: mpsc::Receiver<Connection>,
    end: CancellationToken,
) -> io::Result<(JoinHandle<()>, Handle)> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let thread = std::thread::Builder::new().name(format!("serve-{index}")).spawn(move || {
        core::enter(index);
        runtime.spawn(reply_queues::send_replies());
        runtime.spawn(flush_each_tick());
        runtime.block_on(serve_core(connections, end));
    })?;
    Ok((thread, handle))
}

/// Serves the connections of a core. Ends once no acceptor is left and every connection has ended.
async fn serve_core(mut connections: mpsc::Receiver<Connection>, end: CancellationToken) {
    let open = TaskTracker::new();
    let mut reaper = IdleReaper::default();
    let mut sweep_timer = tokio::time::interval(POLL_INTERVAL);
    sweep_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let connection = tokio::select! {
            connection = connections.recv() => connection,
            _ = sweep_timer.tick() => {
                reaper.sweep();
                continue;
            }
        };

        match connection {
            Some(Connection::Client(AcceptedConnection { stream, peer, port, permit })) => {
                // If the system does not report the address, the connection counts as external, so it needs a
                // token.
                let dialled = stream.local_addr().map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |own| own.ip());
                let link = Arc::new(ConnectionState::new(port, peer, dialled));
                let task = open.spawn(serve_connection(Arc::clone(&link), stream, permit, end.clone()));
                reaper.add(link, task.abort_handle());
            }
            Some(Connection::Peer(stream, service)) => {
                open.spawn(service.serve_forwarding(stream, end.clone()));
            }
            None => break,
        }
    }

    open.close();
    open.wait().await;
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;

    use axum::Router;
    use axum::handler::Handler;
    use axum::routing::get;
    use tokio::sync::Semaphore;

    use super::*;
    use crate::config::{RawSettings, Settings, resolve};
    use crate::node::Node;
    use crate::servers;

    const WAIT_MAX: Duration = Duration::from_secs(20);

    #[test]
    fn connections_go_to_each_core_in_turn_and_past_one_that_is_held_up() {
        use CoreState::{Free, Full, Stalled};
        let dealt = |state: [CoreState; 3]| -> Vec<usize> {
            (0..6).map(|turn| next_core(turn, 3, |core| state[core])).collect()
        };
        assert_eq!(dealt([Free, Free, Free]), [0, 1, 2, 0, 1, 2]);
        assert_eq!(dealt([Free, Stalled, Free]), [0, 2, 2, 0, 2, 2]);
        assert_eq!(dealt([Stalled, Stalled, Stalled]), [0, 1, 2, 0, 1, 2]);
        assert_eq!(dealt([Stalled, Full, Stalled]), [0, 2, 2, 0, 2, 2]);
        assert_eq!(dealt([Full, Full, Full]), [0, 1, 2, 0, 1, 2]);
    }

    fn settings(flags: &[(&'static str, &str)]) -> Settings {
        let flags = flags.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        resolve(&RawSettings { flags, ..RawSettings::default() }).unwrap()
    }

    /// Starts a server that responds `/livez` by `handler`.
    fn start<T: 'static>(handler: impl Handler<T, ()>, settings: Settings) -> (DataPlane, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let node = Node::alone(settings);
        let entry = servers::to_handlers(Router::new().route("/livez", get(handler)), &node);
        let port = Port::new("test", HttpVersions::Http1OrHttp2, entry, &node.settings, &node.metrics, None);
        let ports = vec![(listener, port)];
        let plane = DataPlane::start(2, ports, None, &Handle::current());
        (plane.unwrap(), address)
    }

    fn send_request(address: SocketAddr) -> TcpStream {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(WAIT_MAX)).unwrap();
        stream.write_all(b"GET /livez HTTP/1.1\r\nhost: test\r\n\r\n").unwrap();
        stream
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_request_that_runs_when_the_node_stops_is_answered_and_new_ones_are_refused() {
        let arrived = Arc::new(Semaphore::new(0));
        let may_answer = Arc::new(Semaphore::new(0));
        let in_handler = arrived.clone();
        let answer = may_answer.clone();
        let handler = move || async move {
            in_handler.add_permits(1);
            answer.acquire().await.unwrap().forget();
            "answered"
        };
        let (plane, address) = start(handler, settings(&[]));
        let mut stream = send_request(address);
        arrived.acquire().await.unwrap().forget();

        let stopped = tokio::spawn(plane.stop(WAIT_MAX));
        let closed = tokio::time::timeout(WAIT_MAX, async {
            while TcpStream::connect(address).is_ok() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        closed.await.expect("the port must close");
        may_answer.add_permits(1);
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("answered"), "{answer}");
        tokio::time::timeout(WAIT_MAX, stopped).await.expect("it must stop").unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_request_that_crosses_the_last_goaway_frame_gets_no_reset() {
        const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        const PING: u8 = 6;
        const ACK: u8 = 1;
        let (plane, address) = start(|| async { "answered" }, settings(&[]));
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(WAIT_MAX)).unwrap();
        stream.write_all(&[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &SETTINGS[..]].concat()).unwrap();
        stream.peek(&mut [0]).unwrap();

        let stopped = tokio::spawn(plane.stop(WAIT_MAX));
        let mut head = [0; 9];
        while stream.read_exact(&mut head).is_ok() {
            let mut payload = vec![0; head[2].into()];
            stream.read_exact(&mut payload).unwrap();
            if head[3] == PING {
                head[4] = ACK;
                stream.write_all(&[&head[..], &payload].concat()).unwrap();
            }
        }
        // The first write to a closed socket succeeds, and causes the reset.
        for _ in 0..1_000 {
            stream.write_all(&SETTINGS).expect("the node must still read");
        }
        drop(stream);
        tokio::time::timeout(WAIT_MAX, stopped).await.expect("it must stop").unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_request_that_never_ends_is_cut_off_after_the_grace_period() {
        let arrived = Arc::new(Semaphore::new(0));
        let in_handler = arrived.clone();
        let handler = move || async move {
            in_handler.add_permits(1);
            std::future::pending::<&'static str>().await
        };
        let (plane, address) = start(handler, settings(&[]));
        let _stream = send_request(address);
        arrived.acquire().await.unwrap().forget();
        let stopped = plane.stop(Duration::from_millis(50));
        tokio::time::timeout(WAIT_MAX, stopped).await.expect("it must stop all the same");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_connection_over_the_limit_is_closed_at_once() {
        let (_plane, address) = start(|| async { "answered" }, settings(&[("max_connections", "1")]));
        let mut first = send_request(address);
        let mut head = [0; 12];
        first.read_exact(&mut head).unwrap();
        assert_eq!(&head, b"HTTP/1.1 200");
        let mut second = send_request(address);
        let mut rest = Vec::new();
        // The connection may be closed or reset. In both cases the request is not served.
        let _ = second.read_to_end(&mut rest);
        assert!(rest.is_empty());
    }
}
