//! The flags of `starling serve`: one for each configuration key, and `--config`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::builder::PathBufValueParser;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

use crate::config::{Field, KEYS, RawSettings};

const CONFIG: &str = "config";

/// Flags of `starling serve`. [`crate::config::resolve`] checks their values, so that a bad flag, a bad
/// variable and a bad file cause the same messages.
#[derive(Debug, Clone, Default)]
pub struct ServeArgs {
    config: Option<PathBuf>,
    flags: BTreeMap<&'static str, String>,
}

impl ServeArgs {
    /// Combines the flags with the environment of this process.
    pub fn given(self) -> RawSettings {
        let text = |part: std::ffi::OsString| part.into_string().ok();
        let environment: BTreeMap<String, String> =
            std::env::vars_os().filter_map(|(name, value)| Some((text(name)?, text(value)?))).collect();
        let file = self.config.or_else(|| environment.get("STARLING_CONFIG").map(PathBuf::from));
        RawSettings { file, flags: self.flags, environment }
    }
}

impl Args for ServeArgs {
    fn augment_args(command: Command) -> Command {
        let config = Arg::new(CONFIG)
            .long(CONFIG)
            .value_name("FILE")
            .value_parser(PathBufValueParser::new())
            .help("TOML configuration file. Flags and STARLING_* variables override it");
        KEYS.iter().fold(command.arg(config), |command, key| {
            let description = without_links(key.help);
            let help = match key.default {
                "" => format!("{description} [env: {}]", key.variable()),
                default => format!("{description} [default: {default}] [env: {}]", key.variable()),
            };
            let arg =
                Arg::new(key.name).long(key.flag()).help(help).hide(key.hidden).help_heading(key.section);
            let alias = key.name.contains("artefact").then(|| key.flag().replace("artefact", "artifact"));
            let arg = arg.visible_aliases(alias);
            command.arg(match key.field {
                // `--insecure` without a value means true.
                Field::Flag(_) => arg.num_args(0..=1).require_equals(true).default_missing_value("true"),
                _ if key.field.repeats() => arg.action(ArgAction::Append).value_name("LIST"),
                Field::Path(_) | Field::OptionalPath(_) => arg.value_name("PATH"),
                Field::Port(_) => arg.value_name("PORT"),
                Field::Integer(..) => arg.value_name("NUMBER"),
                Field::Bytes(..) => arg.value_name("SIZE"),
                Field::Duration(..) => arg.value_name("DURATION"),
                _ => arg.value_name("VALUE"),
            })
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

/// Replaces Markdown links by their text. The links are for the configuration reference, not for a terminal.
fn without_links(help: &str) -> String {
    let mut plain = String::with_capacity(help.len());
    let mut rest = help;
    while let Some((before, link)) = rest.split_once('[') {
        let Some((text, after)) = link.split_once("](").filter(|(text, _)| !text.contains('[')) else {
            break;
        };
        let Some((_, after)) = after.split_once(')') else { break };
        plain += before;
        plain += text;
        rest = after;
    }
    plain + rest
}

impl FromArgMatches for ServeArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut args = Self::default();
        args.update_from_arg_matches(matches)?;
        Ok(args)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.config = matches.get_one::<PathBuf>(CONFIG).cloned();
        for key in KEYS {
            if let Some(values) = matches.get_many::<String>(key.name) {
                let values: Vec<&str> = values.map(String::as_str).collect();
                self.flags.insert(key.name, values.join(","));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(words: &[&str]) -> Result<ServeArgs, clap::Error> {
        let command = ServeArgs::augment_args(Command::new("serve").no_binary_name(true));
        ServeArgs::from_arg_matches(&command.try_get_matches_from(words)?)
    }

    #[test]
    fn every_key_is_a_flag() {
        let args = parse(&["--rest-port", "0", "--insecure", "--data-dir=/d", "--config", "f.toml"]).unwrap();
        let flag = |name: &str| args.flags.get(name).map(String::as_str);
        assert_eq!(
            (flag("rest_port"), flag("insecure"), flag("data_dir")),
            (Some("0"), Some("true"), Some("/d"))
        );
        assert_eq!(args.config, Some(PathBuf::from("f.toml")));
    }

    #[test]
    fn lists_may_be_repeated_and_have_commas() {
        let args = parse(&["--join", "a:1,b:2", "--join", "c:3"]).unwrap();
        assert_eq!(args.flags["join"], "a:1,b:2,c:3");
    }

    #[test]
    fn a_flag_that_is_not_known_is_refused_with_the_nearest() {
        let text = parse(&["--rest-prot", "1"]).unwrap_err().to_string();
        assert!(text.contains("--rest-port"), "{text}");
    }

    #[test]
    fn what_serves_tests_only_is_not_in_the_help() {
        let mut command = ServeArgs::augment_args(Command::new("serve"));
        let help = command.render_long_help().to_string();
        assert!(help.contains("--election-timeout-min") && !help.contains("--fail-log-after"), "{help}");
    }
}
