//! Reads the template of a release, and describes its plan.

use std::convert::Infallible;
use std::path::Path;

use serde_json::Value;
use starling_api::client::connection;
use starling_api::rollout_text;
use starling_api::rollout_wire::{gate_to_wire, spec_to_wire};
use starling_control::automations::Template;
use starling_domain::rollouts::{RolloutSpec, Stage, StageKind};
use starling_domain::{FeatureLevel, Ordinal, VersionRef};
use starling_proto::admin::{self, GetResourceRequest, RequestSchemaRequest};
use starling_resources::Kind;
use starling_rollouts::manifest::rollout::{VersionChoice, fit_to_level};
use starling_serving::request_schema::{Presence, RequestSchema};

use super::ReleaseArgs;
use crate::commands::models::apply;
use crate::resource::resources;
use crate::{CliError, duration};

pub(super) struct ReleasePlan {
    spec: RolloutSpec<VersionChoice>,
    /// Names a gate of the template that is left out.
    pub note: Option<&'static str>,
}

fn local_error(error: impl std::fmt::Display) -> CliError {
    CliError::Local(error.to_string())
}

pub(super) async fn template(server: &str, name_or_file: Option<&str>) -> Result<Template, CliError> {
    let document = match name_or_file {
        None => return Ok(Template::default()),
        Some(file)
            if Path::new(file).extension().is_some_and(|ending| ending == "yaml" || ending == "yml") =>
        {
            apply::read_template(Path::new(file))?
        }
        Some(name) => {
            let request =
                GetResourceRequest { kind: Template::NAME.to_owned(), name: name.to_owned(), stale: false };
            resources(server).await?.get_resource(request).await?.into_inner().document
        }
    };
    let mut document: Value = serde_json::from_str(&document).map_err(local_error)?;
    serde_json::from_value(document["spec"].take()).map_err(local_error)
}

/// Returns the names in `--new-inputs` that the live version does not require yet. The others are ignored, so that a
/// CI pipeline can pass the same flag for later releases.
pub(super) async fn new_inputs(
    server: &str,
    args: &ReleaseArgs,
    live: &str,
) -> Result<Vec<String>, CliError> {
    if args.new_inputs.is_empty() {
        return Ok(Vec::new());
    }
    let request = RequestSchemaRequest { model: args.model.clone(), version: live.to_owned() };
    let schema = RequestSchema::from_wire(
        connection::admin(server).await?.request_schema(request).await?.into_inner(),
    );
    let is_required = |name: &str| {
        schema
            .field(name)
            .is_some_and(|it| it.is_used && (it.presence == Presence::Required || it.looked_up.is_some()))
    };
    Ok(args.new_inputs.iter().filter(|name| !is_required(name)).cloned().collect())
}

impl ReleasePlan {
    pub(super) fn new(
        template: &Template,
        model: &str,
        new_inputs: &[String],
        from: &str,
        to: &str,
        level: FeatureLevel,
    ) -> Result<Self, CliError> {
        let model = model.parse().map_err(local_error)?;
        let to = to.parse().map_err(local_error)?;
        let mut plan =
            template.plan(&model, &to).map_err(|error| local_error(format!("the template: {error}")))?;
        let from = Some(from.parse::<VersionRef>().map_err(local_error)?);
        let note = fit_to_level(&mut plan, level);
        Ok(Self { spec: RolloutSpec { from, new_inputs: new_inputs.to_vec(), ..plan }, note })
    }

    pub(super) fn to_wire(&self) -> admin::RolloutSpec {
        spec_to_wire(&self.spec, |version| version.as_ref().map(ToString::to_string).unwrap_or_default())
    }

    /// Lines such as `canary from v7: 10% for 2m, 50% for 2m, 100%`.
    pub(super) fn lines(&self) -> Vec<String> {
        let plan = &self.spec;
        // Stages need version numbers, but the candidate may not be pushed yet, so 1 and 2 are placeholders.
        let candidate = Ordinal::new(2);
        let ordinal =
            |version: &VersionChoice| if *version == plan.from { Ordinal::new(1) } else { candidate };
        let Ok(numbered) = plan.resolved(|version| Ok::<_, Infallible>(ordinal(version)));
        let stage = |stage: &Stage| {
            let weight = stage.weights.iter().find(|(version, _)| *version == candidate);
            let what = match stage.kind {
                StageKind::Validate => "as a shadow".to_owned(),
                _ => starling_resources::percent::percent(weight.map_or(0, |(_, weight)| weight.get())),
            };
            match stage.hold.0 {
                _ if stage.until_approved => format!("{what} until approved"),
                0 => what,
                millis => format!("{what} for {}", duration::from_millis(millis)),
            }
        };
        let stages: Vec<String> = numbered.stages().iter().map(stage).collect();
        let gates: Vec<String> = plan.gates().map(|gate| rollout_text::gate(&gate_to_wire(gate))).collect();
        vec![
            format!("{} from {}: {}", plan.strategy_name(), self.to_wire().from, stages.join(", ")),
            format!("gates: {}", if gates.is_empty() { "none".to_owned() } else { gates.join(", ") }),
        ]
    }
}
