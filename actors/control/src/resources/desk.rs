//! Runs the tasks that look after resources on one node: the controllers of all kinds, the work for jobs, and
//! notifications.

use std::sync::Arc;

use starling_raft::flock::Flock;

use super::controller;
use crate::alerts::AlertController;
use crate::automations::{AutomationController, Deploy};
use crate::contacts::Teller;
use crate::jobs::controller::JobController;
use crate::jobs::runner::{JobRunner, RunnerConfig};
use crate::notifier::Notifier;
use crate::scaling::ScaleController;
use starling_serving::Inference;
use starling_serving::task_keeper::TaskKeeper;

/// The tasks run until this value is stopped or dropped.
pub struct ResourceDesk {
    pub teller: Arc<Teller>,
    pub automations: Arc<AutomationController>,
    tasks: TaskKeeper,
}

impl ResourceDesk {
    /// The tasks run on the runtime that calls this. Notifications link to the web UI below `node_url`.
    pub fn start(
        flock: &Flock,
        inference: &Inference,
        registry: &prometheus::Registry,
        jobs: RunnerConfig,
        deploy: Arc<dyn Deploy>,
        node_url: String,
    ) -> Result<Self, prometheus::Error> {
        let (reports, tasks) = (inference.reports(), TaskKeeper::default());
        let teller = Arc::new(Teller::new(flock.consensus.clone(), Arc::clone(reports), node_url));
        let (consensus, contacts) = (flock.consensus.clone(), Arc::clone(&teller));
        tasks.keep("contacts", move || controller::run(consensus.clone(), Arc::clone(&contacts)));
        let looking = Arc::clone(&teller);
        tasks.keep("secrets of contacts", move || Arc::clone(&looking).look_for_secrets());
        let alerts = Arc::new(AlertController::new(flock, inference, Arc::clone(&teller), registry)?);
        let (consensus, judging) = (flock.consensus.clone(), Arc::clone(&alerts));
        tasks.keep("alerts", move || controller::run(consensus.clone(), Arc::clone(&judging)));
        tasks.keep("standing alerts", move || Arc::clone(&alerts).repeat());
        let scaling = ScaleController::new(flock, reports, registry)?;
        tasks.keep("nodes wanted", move || scaling.clone().run());
        let deciding = Arc::new(JobController::new(flock, Arc::clone(reports)));
        let consensus = flock.consensus.clone();
        tasks.keep("jobs", move || controller::run(consensus.clone(), Arc::clone(&deciding)));
        let automations = Arc::new(AutomationController::new(flock, deploy));
        let (consensus, looking) = (flock.consensus.clone(), Arc::clone(&automations));
        tasks.keep("automations", move || controller::run(consensus.clone(), Arc::clone(&looking)));
        let runner = JobRunner::new(flock, reports, jobs);
        tasks.keep("work for jobs", move || Arc::clone(&runner).run());
        let notifier = Notifier::new(flock, Arc::clone(reports), Arc::clone(&teller), registry)?;
        tasks.keep("notifications", move || notifier.clone().run());
        Ok(Self { teller, automations, tasks })
    }

    /// Ends all tasks. Nothing is proposed or sent afterwards.
    pub fn stop(&self) {
        self.tasks.stop();
        self.automations.stop();
    }
}
