//! Runs the tasks that look after resources on one node: the controllers of all kinds, the work for jobs, and
//! notifications.

use std::sync::Arc;

use starling_raft::cluster_node::ClusterNode;

use super::KINDS;
use crate::alerts::AlertController;
use crate::automations::{AutomationController, Deploy};
use crate::contacts::NotificationDispatcher;
use crate::jobs::{JobController, JobRunner, JobsConfig};
use crate::notifier::Notifier;
use crate::resources::controller;
use crate::scaling::ScaleController;
use starling_serving::Inference;
use starling_serving::task_supervisor::TaskSupervisor;

/// The tasks run until this value is stopped or dropped.
pub struct ResourceControllers {
    pub dispatcher: Arc<NotificationDispatcher>,
    pub automations: Arc<AutomationController>,
    tasks: TaskSupervisor,
}

impl ResourceControllers {
    /// The tasks run on the runtime that calls this. Notifications link to the web UI below `node_url`.
    pub fn start(
        cluster: &ClusterNode,
        inference: &Inference,
        registry: &prometheus::Registry,
        jobs: JobsConfig,
        deploy: Arc<dyn Deploy>,
        node_url: String,
    ) -> Result<Self, prometheus::Error> {
        let (reports, tasks) = (inference.reports(), TaskSupervisor::default());
        let dispatcher =
            Arc::new(NotificationDispatcher::new(cluster.consensus.clone(), Arc::clone(reports), node_url));
        let (consensus, contacts) = (cluster.consensus.clone(), Arc::clone(&dispatcher));
        tasks.supervise("contacts", move || controller::run(consensus.clone(), Arc::clone(&contacts)));
        let looking = Arc::clone(&dispatcher);
        tasks.supervise("secrets of contacts", move || Arc::clone(&looking).watch_secrets());
        let alerts =
            Arc::new(AlertController::new(KINDS, cluster, inference, Arc::clone(&dispatcher), registry)?);
        let (consensus, judging) = (cluster.consensus.clone(), Arc::clone(&alerts));
        tasks.supervise("alerts", move || controller::run(consensus.clone(), Arc::clone(&judging)));
        tasks.supervise("standing alerts", move || Arc::clone(&alerts).repeat());
        let scaling = ScaleController::new(cluster, reports, registry)?;
        tasks.supervise("nodes wanted", move || scaling.clone().run());
        let deciding = Arc::new(JobController::new(cluster, Arc::clone(reports)));
        let consensus = cluster.consensus.clone();
        tasks.supervise("jobs", move || controller::run(consensus.clone(), Arc::clone(&deciding)));
        let automations = Arc::new(AutomationController::new(cluster, deploy));
        let (consensus, looking) = (cluster.consensus.clone(), Arc::clone(&automations));
        tasks.supervise("automations", move || controller::run(consensus.clone(), Arc::clone(&looking)));
        let runner = JobRunner::new(cluster, reports, jobs);
        tasks.supervise("work for jobs", move || Arc::clone(&runner).run());
        let notifier = Notifier::new(cluster, Arc::clone(reports), Arc::clone(&dispatcher), registry)?;
        tasks.supervise("notifications", move || notifier.clone().run());
        Ok(Self { dispatcher, automations, tasks })
    }

    /// Ends all tasks. Nothing is proposed or sent afterwards.
    pub fn stop(&self) {
        self.tasks.stop();
        self.automations.stop();
    }
}
