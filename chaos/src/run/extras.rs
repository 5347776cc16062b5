//! The optional workloads of a run: a batch job and a Kafka stream.

use anyhow::Result;
use clap::ValueEnum;
use starling_jepsen::event::{HistoryEvent, OutputCheck};
use starling_jepsen::recorder::RunRecorder;

use crate::cluster::TestCluster;
use crate::report::ChaosReport;
use crate::scenarios::jobs::TestJob;
#[cfg(feature = "streams")]
use crate::scenarios::streams::TestStream;
use crate::site::TestPaths;

/// Index of the broker in the network. No node has it, so no fault cuts the broker off.
#[cfg(feature = "streams")]
const BROKER: usize = usize::MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Extra {
    /// A batch job scores 96,000 rows
    Jobs,
    /// A stream scores the messages of a real Kafka broker, which needs Java and Maven
    #[cfg(feature = "streams")]
    Streams,
}

pub(super) struct Extras {
    job: Option<TestJob>,
    #[cfg(feature = "streams")]
    stream: Option<TestStream>,
}

impl Extras {
    pub(super) fn prepare(paths: &TestPaths, wanted: &[Extra]) -> Result<Self> {
        anyhow::ensure!(
            wanted.is_empty() || paths.models.is_dir(),
            "--with needs the models and scripts of a checkout of Starling; run it in one"
        );
        Ok(Self {
            job: wanted.contains(&Extra::Jobs).then(TestJob::prepare).transpose()?,
            #[cfg(feature = "streams")]
            stream: wanted.contains(&Extra::Streams).then(|| TestStream::prepare(paths)).transpose()?,
        })
    }

    /// The flags that the nodes need.
    pub(super) fn node_args(&self) -> Vec<String> {
        let locations = self.job.iter().map(TestJob::location);
        #[cfg(feature = "streams")]
        let locations = locations.chain(self.stream.iter().map(TestStream::location));
        locations.flat_map(|location| ["--job-places".to_owned(), location]).collect()
    }

    pub(super) async fn start(&mut self, cluster: &mut TestCluster) -> Result<()> {
        #[cfg(feature = "streams")]
        if let Some(stream) = &mut self.stream {
            stream.start(cluster, BROKER).await?;
        }
        if let Some(job) = &self.job {
            job.start(cluster).await?;
        }
        Ok(())
    }

    /// Waits for all output, and records how it compares with the input.
    pub(super) async fn finish(self, cluster: &mut TestCluster, recorder: &RunRecorder) {
        let mut report = ChaosReport::default();
        #[cfg(feature = "streams")]
        if let Some(stream) = self.stream
            && let Err(error) = stream.finish(&mut report).await
        {
            report.check("the stream", format!("{error:#}"), false);
        }
        if let Some(job) = self.job
            && let Err(error) = job.finish(cluster, &mut report).await
        {
            report.check("the job", format!("{error:#}"), false);
        }
        for (what, is_correct) in report.checks() {
            recorder.record(HistoryEvent::Output(OutputCheck { at_ns: recorder.now_ns(), what, is_correct }));
        }
    }
}
