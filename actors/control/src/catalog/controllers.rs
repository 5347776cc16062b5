//! Runs the tasks that reconcile resources on one node: the controllers of all kinds, the work for jobs, and
//! notifications.

use std::sync::Arc;

use starling_connectors::contacts::NotificationDispatcher;
use starling_connectors::lookups::Lookups;
use starling_jobs::{JobController, JobRunner, JobsConfig};
use starling_monitoring::alerts::AlertController;
use starling_monitoring::inference_log::InferenceLog;
use starling_monitoring::quality::monitor::QualityMonitor;
use starling_monitoring::scaling::ScaleController;
use starling_raft::cluster_node::ClusterNode;
use starling_resources::controller;
use starling_serving::Inference;
use starling_serving::node_reports::NodeReports;
use starling_serving::task_supervisor::TaskSupervisor;

use super::KINDS;
use crate::automations::{AutomationController, Deploy};
use crate::notifier::Notifier;
use crate::retention::RetentionController;

/// The tasks run until this value is stopped or dropped.
pub struct ResourceControllers {
    pub dispatcher: Arc<NotificationDispatcher>,
    pub automations: Arc<AutomationController>,
    pub lookups: Arc<Lookups>,
    tasks: TaskSupervisor,
}

impl ResourceControllers {
    /// The tasks run on the runtime that calls this. Notifications link to the web UI below `node_url`.
    pub fn start(
        cluster: &ClusterNode,
        inference: &Inference,
        inference_log: InferenceLog,
        registry: &prometheus::Registry,
        jobs: JobsConfig,
        deploy: Arc<dyn Deploy>,
        node_url: String,
    ) -> Result<Self, prometheus::Error> {
        let reports = inference.reports();
        let tasks = TaskSupervisor::default();
        let dispatcher =
            Arc::new(NotificationDispatcher::new(cluster.consensus.clone(), Arc::clone(reports), node_url));
        let consensus = cluster.consensus.clone();
        let contacts = Arc::clone(&dispatcher);
        tasks.supervise("contacts", move || controller::run(consensus.clone(), Arc::clone(&contacts)));
        let task_owner = Arc::clone(&dispatcher);
        tasks.supervise("secrets of contacts", move || Arc::clone(&task_owner).watch_secrets());
        let alerts =
            Arc::new(AlertController::new(KINDS, cluster, inference, Arc::clone(&dispatcher), registry)?);
        let consensus = cluster.consensus.clone();
        let alert_controller = Arc::clone(&alerts);
        tasks.supervise("alerts", move || controller::run(consensus.clone(), Arc::clone(&alert_controller)));
        tasks.supervise("standing alerts", move || Arc::clone(&alerts).repeat());
        let scaling = ScaleController::new(cluster, reports, registry)?;
        tasks.supervise("nodes wanted", move || scaling.clone().run());
        let job_controller = Arc::new(JobController::new(cluster, Arc::clone(reports)));
        let consensus = cluster.consensus.clone();
        tasks.supervise("jobs", move || controller::run(consensus.clone(), Arc::clone(&job_controller)));
        let automations = Arc::new(AutomationController::new(cluster, deploy));
        let consensus = cluster.consensus.clone();
        let task_owner = Arc::clone(&automations);
        tasks.supervise("automations", move || controller::run(consensus.clone(), Arc::clone(&task_owner)));
        let consensus = cluster.consensus.clone();
        let retention_controller = Arc::new(RetentionController::new(cluster, inference, inference_log));
        tasks.supervise("old versions", move || {
            controller::run(consensus.clone(), Arc::clone(&retention_controller))
        });
        let runner = JobRunner::new(cluster, inference, jobs);
        tasks.supervise("work for jobs", move || Arc::clone(&runner).run());
        let notifier = Notifier::new(cluster, Arc::clone(reports), Arc::clone(&dispatcher), registry)?;
        tasks.supervise("notifications", move || notifier.clone().run());
        let lookups = Lookups::start(&cluster.consensus, inference, registry)?;
        let following = Arc::clone(&lookups);
        tasks.supervise("lookups", move || Arc::clone(&following).follow());
        Ok(Self { dispatcher, automations, lookups, tasks })
    }

    /// The monitor starts later than the other tasks, because it needs the inference log.
    pub fn start_quality_monitor(&self, monitor: Arc<QualityMonitor>, reports: &NodeReports) {
        // A weak reference avoids a cycle: the monitor refers to the node, which owns the reports.
        let reported = Arc::downgrade(&monitor);
        reports.add_section(move |report| {
            report.qualities = reported.upgrade().map(|monitor| monitor.results()).unwrap_or_default();
        });
        self.tasks.supervise("model quality", move || Arc::clone(&monitor).run());
    }

    /// Ends all tasks. Nothing is proposed or sent afterwards.
    pub fn stop(&self) {
        self.tasks.stop();
        self.automations.stop();
    }
}
