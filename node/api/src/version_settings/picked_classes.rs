//! An output map defines a version's outputs in terms of the model's own, such as `score=probabilities[2]`. A retrained
//! model inherits the map but may order its classes differently, so this module updates each position to that of the
//! same class in the new model. Does no I/O.

use serde_json::Value;
use starling_domain::models::OutputClasses;
use starling_engine::outputs::output_classes::for_output;
use starling_engine::outputs::output_ref::{
    Element, OutputRef, are_numbered, by_class, is_same_class, listed, position_of, value_of,
};
use starling_strings::shell_word;

use super::LiveOptions;
use super::option_keys::OptionKey;

/// The options with their output map updated for the new model.
pub struct RemappedOptions {
    pub options: LiveOptions,
    /// Messages for the user, one for each position that was changed or could not be verified.
    pub notes: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("{problem}. Specify the element with `starling release {flags}`")]
pub struct LostClass {
    problem: String,
    flags: String,
}

enum ClassPosition {
    /// The position of the class, from 0.
    Found(usize),
    /// The classes cannot be matched by name and show no sign of a change, so the position is kept.
    Unconfirmed,
    /// The class is gone, or the classes have changed so that its position cannot be determined.
    Lost,
}

/// Whether any entry of the output map selects an element by its position.
pub fn has_positions(options: &LiveOptions) -> bool {
    let values = options.values();
    let map = values.get(OptionKey::OutputMap.name()).and_then(Value::as_object);
    map.into_iter().flatten().any(|(_, entry)| position_in(entry).is_some())
}

/// Updates each position in the output map to that of the same class in the new model. `live` names the live version in
/// messages. `old` has the classes of its outputs after mapping, and `new` those of the new model before mapping.
pub fn remap_positions(
    options: LiveOptions,
    live: &str,
    old: &[OutputClasses],
    new: &[OutputClasses],
) -> Result<RemappedOptions, LostClass> {
    let mut map = options.values().remove(OptionKey::OutputMap.name()).unwrap_or_default();
    let mut notes = Vec::new();
    let mut problem = None;
    for (name, entry) in map.as_object_mut().into_iter().flatten() {
        let Some((source, position)) = position_in(entry) else { continue };

        // If the new model lacks this output, the entry is left alone. The push reports that later.
        let Some(new) = for_output(new, &source) else { continue };

        let unknown = OutputClasses::default();
        let old = for_output(old, name).unwrap_or(&unknown);
        let class = old.picked_class();
        let new_source = match class_position(old, new) {
            ClassPosition::Found(column) if column as i64 + 1 == position => continue,
            ClassPosition::Found(column) => {
                let class = class.unwrap_or_default();
                let moved = column + 1;
                notes.push(format!("output {name}: the class '{class}' has moved from {source}[{position}] to {source}[{moved}]"));
                format!("{source}[{moved}]")
            }
            ClassPosition::Unconfirmed => {
                notes.push(format!("output {name} stays {source}[{position}]; the classes have no names that could confirm it"));
                continue;
            }
            ClassPosition::Lost => {
                // The call will fail, so the rewritten entry is only a suggestion for the error message.
                problem.get_or_insert_with(|| {
                    format!("output {name} is {source}[{position}] in {live}, which has {}, and the new model has {}", describe_classes(old), describe_classes(new))
                });
                match class.filter(|class| position_of(&new.classes, class).is_some()) {
                    Some(class) => by_class(&source, class),
                    None if are_numbered(&new.classes) => format!("{source}[POSITION]"),
                    None => format!("{source}[class=CLASS]"),
                }
            }
        };

        if entry.is_object() {
            entry["from"] = Value::from(new_source);
        } else {
            *entry = Value::from(new_source);
        }
    }

    match problem {
        Some(problem) => Err(LostClass { problem, flags: as_flags(&map) }),
        None => Ok(RemappedOptions { options: options.with(OptionKey::OutputMap, map), notes }),
    }
}

/// Finds the class that the old output map selected among the new model's classes.
fn class_position(old: &OutputClasses, new: &OutputClasses) -> ClassPosition {
    let Some(pick) = &old.pick else { return ClassPosition::Unconfirmed };

    // Classes numbered from 0 count as unnamed, because a label encoder reassigns the numbers when a class is added.
    let is_named = |class: &str| {
        if old.classes.is_empty() {
            // Only the selected class is known. It counts as named unless it equals the index of its column.
            value_of(class) != Some(pick.column.into())
        } else {
            !are_numbered(&old.classes)
        }
    };

    if let Some(class) = pick.class.as_deref()
        && is_named(class)
        && !are_numbered(&new.classes)
    {
        return position_of(&new.classes, class).map_or(ClassPosition::Lost, ClassPosition::Found);
    }

    // Without names, the position stays, unless the number of classes or the class number at that position has changed.
    if old.width > 0 && new.width > 0 && old.width != new.width {
        return ClassPosition::Lost;
    }

    if let Some(old_class) = &pick.class
        && let Some(new_class) = new.classes.get(pick.column as usize)
    {
        let are_numeric = value_of(old_class).is_some() && value_of(new_class).is_some();
        if are_numeric && !is_same_class(old_class, new_class) {
            return ClassPosition::Lost;
        }
    }

    ClassPosition::Unconfirmed
}

/// An entry of the output map is a string such as `probabilities[2]`, or an object with that string in `from`.
fn source_of(entry: &Value) -> &str {
    entry.get("from").unwrap_or(entry).as_str().unwrap_or_default()
}

/// Splits an entry such as `probabilities[2]` into the output and the position, which counts from 1.
fn position_in(entry: &Value) -> Option<(String, i64)> {
    // The model's outputs are unknown here, so brackets are never taken as part of an output's name.
    let is_output_name = |_: &str| false;
    match OutputRef::parse(source_of(entry), is_output_name) {
        OutputRef { output, element: Some(Element::Position(position)) } => {
            Some((output.to_owned(), position))
        }
        _ => None,
    }
}

fn describe_classes(matrix: &OutputClasses) -> String {
    if matrix.classes.is_empty() {
        format!("{} columns", matrix.width)
    } else {
        format!("the classes {}", listed(&matrix.classes))
    }
}

/// Formats every entry as a `--map-output` flag, because those flags replace the entire map.
fn as_flags(map: &Value) -> String {
    let flag = |(name, entry): (&String, &Value)| {
        let data_type =
            entry.get("type").and_then(Value::as_str).map(|name| format!(":{name}")).unwrap_or_default();
        format!("--map-output {}", shell_word(&format!("{name}={}{data_type}", source_of(entry))))
    };
    Vec::from_iter(map.as_object().into_iter().flatten().map(flag)).join(" ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use starling_domain::models::Pick;

    use super::*;

    /// A list of commas has columns without names.
    fn matrix(output: &str, list: &str) -> OutputClasses {
        let classes = list.split(',').filter(|class| !class.is_empty()).map(str::to_owned).collect();
        OutputClasses {
            output: output.into(),
            width: list.split(',').count() as u32,
            classes,
            ..OutputClasses::default()
        }
    }

    #[test]
    fn a_position_follows_its_class_or_the_release_stops() {
        let map = json!({ "output_map": { "y": { "from": "p[2]", "type": "FP32" }, "z": "p[ok]" } });
        for (old, new, expected) in [
            ("a,b", "a,b,c", "p[2]"),
            ("a,b", "b,c", "p[1] output y: the class 'b' has moved from p[2] to p[1]"),
            ("1,2", "0.5,1.0,2.0", "p[3] output y: the class '2' has moved"),
            ("0,1", "False,True", "p[2] output y stays p[2]"),
            ("a,b", ",", "p[2] output y stays p[2]"),
            (
                "a,b",
                "a,c",
                "the classes a, b, and the new model has the classes a, c. Specify the element with `starling release --map-output 'y=p[class=CLASS]:FP32' --map-output 'z=p[ok]'`",
            ),
            ("0,1", "0,1,2", "'y=p[class=1]:FP32'"),
            ("0,1", "1,2", "'y=p[class=1]:FP32'"),
            (",", ",,", "which has 2 columns, and the new model has 3 columns"),
        ] {
            let mut live = matrix("y", old);
            live.pick = Some(Pick { column: 1, class: live.classes.get(1).cloned(), is_by_name: false });
            let found =
                match remap_positions(LiveOptions::from_json(&map), "v1", &[live], &[matrix("p", new)]) {
                    Ok(RemappedOptions { options, notes }) => {
                        format!("{} {}", source_of(&options.values()["output_map"]["y"]), notes.join(" "))
                    }
                    Err(lost) => lost.to_string(),
                };
            assert!(found.contains(expected), "{old} to {new}: {found}");
        }
    }
}
