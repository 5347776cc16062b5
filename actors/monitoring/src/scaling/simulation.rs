//! Tests the computation of `nodesWanted` in a closed loop: a simulated autoscaler follows that number, and simulated
//! nodes report their utilization. Each seed has its own load, delays and elections.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_proto::peer::NodeReport;

use super::demand::tests::{report, state_with};
use super::demand::{ClusterUsage, Demand};
use super::stabilizer::{Observation, STABILIZATION_WINDOW, Stabilizer};

const TICK: Duration = Duration::from_secs(10);
const MINUTE_TICKS: usize = 6;
const VOTERS: usize = 3;
const SPIKE_BEGINS: usize = 10 * MINUTE_TICKS;
const SPIKE_ENDS: usize = 45 * MINUTE_TICKS;
const END: usize = 80 * MINUTE_TICKS;
/// The size must not change during this time before the end of the spike, and before the end of the simulation.
const SETTLED_FOR: usize = 10 * MINUTE_TICKS;
const REQUESTS_PER_NODE_AND_TICK: f64 = 10_000.0;

#[derive(Debug, Clone, Copy)]
enum Shape {
    Step,
    /// Rises and falls over ten minutes.
    Ramp,
    /// Alternates between the peak and the base every 90 seconds.
    Bursts,
}

/// Work is in units of one fully used node.
#[derive(Debug)]
struct Scenario {
    shape: Shape,
    base: f64,
    peak: f64,
    /// Whether the CPU is the bottleneck, or the instances of the version.
    is_cpu_bound: bool,
    idle_cpu: f64,
    /// 0 for all nodes.
    replicas: u32,
    /// How long a new node takes to start.
    start_ticks: usize,
    /// How often the autoscaler reads `nodesWanted`.
    poll_ticks: usize,
}

/// The work that a node did and rejected in each tick of the last minute.
type Node = VecDeque<(f64, f64)>;

impl Scenario {
    fn random(random: &mut StdRng) -> Self {
        let base = random.random_range(0.1..3.0);
        Self {
            shape: [Shape::Step, Shape::Ramp, Shape::Bursts][random.random_range(0..3_usize)],
            base,
            peak: base + random.random_range(0.5..9.0),
            is_cpu_bound: random.random(),
            idle_cpu: random.random_range(0.01..0.1),
            replicas: if random.random_bool(0.2) { random.random_range(1..=5) } else { 0 },
            start_ticks: random.random_range(1..=3 * MINUTE_TICKS),
            poll_ticks: random.random_range(1..=3),
        }
    }

    fn load(&self, tick: usize) -> f64 {
        let ramp = |from: usize| (tick.saturating_sub(from) as f64 / (10 * MINUTE_TICKS) as f64).min(1.0);
        let is_spike = (SPIKE_BEGINS..SPIKE_ENDS).contains(&tick);
        let height = match self.shape {
            Shape::Step => f64::from(is_spike),
            Shape::Ramp => ramp(SPIKE_BEGINS) - ramp(SPIKE_ENDS),
            Shape::Bursts => f64::from(is_spike && (tick / 9).is_multiple_of(2)),
        };
        self.base + (self.peak - self.base) * height
    }

    fn serve(&self, load: f64, nodes: &mut [Node]) {
        let holders = if self.replicas == 0 { nodes.len() } else { nodes.len().min(self.replicas as usize) };
        let capacity = if self.is_cpu_bound { 1.0 - self.idle_cpu } else { 1.0 };
        for (index, node) in nodes.iter_mut().enumerate() {
            let offered = if index < holders { load / holders as f64 } else { 0.0 };
            node.push_front((offered.min(capacity), (offered - capacity).max(0.0)));
            node.truncate(MINUTE_TICKS);
        }
    }

    fn report(&self, model_id: u64, node: &Node) -> NodeReport {
        let (done, rejected) = node.iter().fold((0.0, 0.0), |sum, tick| (sum.0 + tick.0, sum.1 + tick.1));
        let share = done / node.len() as f64;
        let (cpu, busy) = if self.is_cpu_bound { (share, share / 3.0) } else { (share / 10.0, share) };
        let requests = |work: f64| (work * REQUESTS_PER_NODE_AND_TICK) as u64;
        let mut report = report(model_id, self.idle_cpu + cpu, busy, requests(done), requests(rejected));
        if let Some(load) = &mut report.load {
            load.over_ms = node.len() as u64 * TICK.as_secs() * 1_000;
        }
        report
    }

    /// Returns the size that the autoscaler has ordered at each tick.
    fn run(&self, random: &mut StdRng) -> Vec<usize> {
        let (state, model_id) = state_with(self.replicas);
        let mut now = Instant::now();
        let mut stabilizer = Stabilizer::new(now, STABILIZATION_WINDOW, None);
        let mut nodes = vec![Node::new(); VOTERS];

        // The ticks at which the ordered nodes begin to serve.
        let mut starting: Vec<usize> = Vec::new();
        let mut scale = None;
        let mut sizes = Vec::new();
        let election = random.random_range(1..SPIKE_ENDS + 5 * MINUTE_TICKS);
        for tick in 0..END {
            now += TICK;
            nodes.extend(starting.extract_if(.., |at| *at <= tick).map(|_| Node::new()));
            self.serve(self.load(tick) * random.random_range(0.97..1.03), &mut nodes);
            if tick == election {
                stabilizer = Stabilizer::new(now, STABILIZATION_WINDOW, scale);
            }

            // A node reports from its second tick on, and a new leader has no reports at first.
            let reporting = nodes.iter().filter(|node| node.len() > 1 && tick != election);
            let reports: Vec<NodeReport> = reporting.map(|node| self.report(model_id, node)).collect();
            let seen = Observation {
                demand: ClusterUsage::from_state(&state, &Vec::from_iter(&reports)).demand(),
                is_complete: reports.len() == nodes.len(),
                nodes: nodes.len() as u32,
                fixed_nodes: VOTERS as u32,
                members: nodes.len() as u32,
                voters: VOTERS as u32,
                ..Observation::default()
            };

            scale = stabilizer.update(now, seen);
            if let Some(scale) = scale
                && tick.is_multiple_of(self.poll_ticks)
            {
                assert!(scale.nodes_wanted <= 2 * seen.nodes, "{scale:?} in {self:?}");
                let size = VOTERS + scale.non_voting_wanted as usize;
                nodes.truncate(size);
                starting.resize(size - nodes.len(), tick + self.start_ticks);
            }

            sizes.push(nodes.len() + starting.len());
        }

        sizes
    }

    /// Whether this load keeps `size` nodes between 55% and 73% busy. With fixed replicas, only a maximum is checked.
    fn fits(&self, load: f64, size: usize) -> bool {
        let idle = if self.is_cpu_bound { self.idle_cpu } else { 0.0 };
        let nodes_at = |utilization: f64| ((load / (utilization - idle)).ceil() as usize).max(VOTERS);
        match self.replicas {
            0 => (nodes_at(0.73)..=nodes_at(0.55)).contains(&size),
            replicas => size <= 2 * replicas as usize + VOTERS,
        }
    }
}

#[test]
fn a_loop_that_follows_the_number_through_a_spike_and_back_settles_without_oscillating() {
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let scenario = Scenario::random(&mut random);
        let sizes = scenario.run(&mut random);
        let mut steps = sizes.clone();
        steps.dedup();
        let context = format!("seed {seed}: {steps:?} in {scenario:?}");

        let mut after_first_fall = steps.windows(2).skip_while(|step| step[1] > step[0]);
        assert!(after_first_fall.all(|step| step[1] < step[0]), "it rises again, {context}");
        for (end, load) in [(SPIKE_ENDS, scenario.peak), (END, scenario.base)] {
            let size = sizes[end - 1];
            // Noise may still move a load that is at the limit between two sizes, but only once.
            let changes = sizes[end - SETTLED_FOR..end].windows(2).filter(|step| step[0] != step[1]).count();
            assert!(changes <= 1, "it does not settle before tick {end}, {context}");
            assert!(scenario.fits(load, size), "{size} nodes do not fit a load of {load}, {context}");
        }
    }
}

#[test]
fn gpu_nodes_next_to_idle_voters_follow_their_own_load_and_the_last_one_stays() {
    let mut now = Instant::now();
    let mut stabilizer = Stabilizer::new(now, STABILIZATION_WINDOW, None);
    let mut gpu_nodes = 1;
    for (work, needs_gpu, expected) in
        [(0.95, true, 2), (2.0, true, 3), (0.0, true, 1), (0.0, false, 0), (0.0, true, 1)]
    {
        let least = gpu_nodes.min(expected);
        for tick in 0..SETTLED_FOR {
            now += TICK;
            // Now and then a voter restarts.
            let voters = VOTERS as u32 - u32::from(tick % 20 == 10);
            let seen = Observation {
                demand: Demand { serving: work, with_batch: work, on_gpus: work },
                is_complete: voters == VOTERS as u32,
                nodes: voters + gpu_nodes,
                fixed_nodes: voters,
                fixed_cpu_nodes: voters,
                gpu_nodes,
                needs_gpu,
                members: VOTERS as u32 + gpu_nodes,
                voters: VOTERS as u32,
                ..Observation::default()
            };
            gpu_nodes = stabilizer.update(now, seen).unwrap().non_voting_wanted;

            assert!(gpu_nodes >= least, "{gpu_nodes} nodes for {work} at tick {tick}");
        }

        assert_eq!(gpu_nodes, expected, "{work}");
    }
}
