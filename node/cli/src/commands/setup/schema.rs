//! `starling schema`: prints the JSON Schema of manifests, with which editors complete them.

use clap::Args;
use schemars::SchemaGenerator;
use serde_json::{Value, json};
use starling_control::catalog::KINDS;
use starling_resources::suggestions::did_you_mean;

use crate::commands::models::apply;
use crate::{CliError, output};

/// Arguments of `starling schema`.
#[derive(Debug, Args)]
#[command(after_help = "\
Example: starling schema > starling.schema.json
To use it in an editor, begin a manifest with this line:
  # yaml-language-server: $schema=starling.schema.json")]
pub struct SchemaArgs {
    /// Only the schema of this kind, such as Contact
    kind: Option<String>,
}

pub fn run(args: &SchemaArgs) -> Result<(), CliError> {
    let text = serde_json::to_string_pretty(&schema(args.kind.as_deref())?);
    output::print_line(&text.map_err(|error| CliError::Local(error.to_string()))?)
}

fn schema(only: Option<&str>) -> Result<Value, CliError> {
    let mut generator = SchemaGenerator::default();
    let mut schemas: Vec<(&'static str, Value)> = apply::schemas(&mut generator).into();
    schemas.extend(KINDS.iter().map(|kind| (kind.name, kind.schema(&mut generator).to_value())));
    let known: Vec<&str> = schemas.iter().map(|(kind, _)| *kind).collect();
    let wanted: Vec<&str> = match only {
        None => known.clone(),
        Some(name) => known.iter().copied().filter(|kind| kind.eq_ignore_ascii_case(name)).collect(),
    };
    if let (true, Some(name)) = (wanted.is_empty(), only) {
        let suggestion = did_you_mean(name, known.iter().copied());
        return Err(CliError::Local(format!(
            "there is no kind '{name}'; expected one of {}{suggestion}",
            known.join(", ")
        )));
    }
    let mut definitions = generator.take_definitions(true);
    definitions.extend(schemas.into_iter().map(|(kind, schema)| (format!("{kind}Manifest"), schema)));
    let alternatives: Vec<Value> =
        wanted.iter().map(|kind| json!({ "$ref": format!("#/$defs/{kind}Manifest") })).collect();
    Ok(json!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "Manifests of Starling",
        "oneOf": alternatives,
        "$defs": definitions,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_described_with_every_way_to_write_them() {
        let all = schema(None).unwrap();
        let plan = &all["$defs"]["RolloutForm"];
        assert_eq!(plan["required"], json!(["model", "strategy"]));
        assert_eq!(plan["properties"]["model"]["description"], "The model whose traffic is shifted.");
        assert_eq!(plan["properties"]["onFailure"]["enum"], json!(["rollback", "hold", null]));
        let comparison = all["$defs"]["AgreementForm"]["oneOf"].as_array().unwrap();
        assert_eq!(comparison[5], json!({ "enum": ["exact", "topOne", "tolerance", "distance", "ignore"] }));
        assert_eq!(comparison[0]["properties"]["exact"]["type"], json!(["object", "null"]));
    }

    #[test]
    fn a_field_has_one_name_and_versions_may_be_left_out() {
        let all = schema(None).unwrap();
        for (form, former, name) in [
            ("VersionForm", "artefact", "artifact"),
            ("AbTest", "enrolment", "enrollment"),
            ("BanditForm", "enrolment", "enrollment"),
            ("Capture", "keep", "retention"),
        ] {
            let form = &all["$defs"][form];
            assert!(form["properties"][name].is_object(), "{name}");
            assert!(form["properties"][former].is_null(), "{former}");
        }
        assert_eq!(all["$defs"]["VersionForm"]["required"], Value::Null);
        assert_eq!(all["$defs"]["ModelForm"]["required"], Value::Null);
    }

    #[test]
    fn what_get_prints_of_a_resource_is_a_manifest() {
        let all = schema(None).unwrap();
        for kind in KINDS {
            let fields = &all["$defs"][format!("{}Manifest", kind.name)]["properties"];
            assert_eq!(fields["status"]["type"], "object", "{}", kind.name);
            assert_eq!(fields["apiVersion"]["const"], "starling/v1", "{}", kind.name);
        }
    }

    #[test]
    fn every_reference_leads_somewhere() {
        let all = schema(None).unwrap();
        let text = all.to_string();
        for reference in text.split("\"$ref\":\"#").skip(1) {
            let pointer = reference.split('"').next().unwrap();
            assert!(all.pointer(pointer).is_some(), "{pointer}");
        }
        assert_eq!(schema(Some("contact")).unwrap()["oneOf"], json!([{ "$ref": "#/$defs/ContactManifest" }]));
        let refused = schema(Some("Contract")).unwrap_err().to_string();
        assert_eq!(
            refused,
            "there is no kind 'Contract'; expected one of Model, Rollout, Contact, Alert, Silence, Job, Token, Capture, Factors, Quality, Automation, Template, PassThrough, DriftReference, Lookup, Inputs, Remote, Ranking, VersionRetention, Envelope, Team, Env, MlServer; did you mean 'Contact'?"
        );
    }
}
