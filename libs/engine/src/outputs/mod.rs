//! Names, maps and interprets a model's outputs. The options `outputs` and `classes` apply to any version.

pub mod output_classes;
pub mod output_map;
pub mod output_ref;
pub mod score;
pub mod targets;
