//! Keeps the controller of rollouts running on one node.

use std::ops::Deref;
use std::sync::Arc;

use starling_raft::cluster_node::ClusterNode;

use super::controller::RolloutController;
use super::metrics::RolloutMetrics;
use starling_serving::Inference;
use starling_serving::task_supervisor::TaskSupervisor;

/// The controller runs until it is stopped or dropped.
pub struct RolloutTasks {
    controller: Arc<RolloutController>,
    tasks: TaskSupervisor,
}

impl RolloutTasks {
    /// Starts the controller with the counts of `inference`. The tasks run on the runtime of the caller.
    pub fn start(
        cluster: &ClusterNode,
        inference: &Inference,
        registry: &prometheus::Registry,
    ) -> Result<Self, prometheus::Error> {
        let metrics = Arc::new(RolloutMetrics::register(registry)?);
        let controller = Arc::new(RolloutController::new(cluster, inference, metrics));
        let tasks = TaskSupervisor::default();
        let looking = Arc::clone(&controller);
        tasks.supervise("rollouts", move || Arc::clone(&looking).run());
        let gate_store = Arc::clone(&controller.gate_store);
        tasks.supervise("gate history", move || Arc::clone(&gate_store).run());
        Ok(Self { controller, tasks })
    }

    /// After this, the node proposes no more steps.
    pub fn stop(&self) {
        self.tasks.stop();
    }
}

impl Deref for RolloutTasks {
    type Target = RolloutController;

    fn deref(&self) -> &RolloutController {
        &self.controller
    }
}
