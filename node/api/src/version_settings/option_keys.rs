//! The keys of `starling.json`, and whether a new version inherits each from the live version. Options are written
//! only through this list, so every new option needs an inheritance rule.

use starling_engine::bundle::{ENTRY_OPTION, STEPS_OPTION};
use starling_engine::gpu::gpu_options::GPU_OPTIONS_KEY;
use starling_engine::json_outputs::JSON_OUTPUTS_OPTION;
use starling_engine::mlserver::SETTINGS_OPTION;
use starling_engine::outputs::output_classes::CLASSES_OPTION;
use starling_engine::outputs::output_map::OUTPUT_MAP_OPTION;
use starling_engine::remote::INPUTS_OPTION;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inheritance {
    /// A serving option that applies to any file.
    Setting,
    /// Only the user knows the value for a new file. Unknown keys are treated this way too.
    Never,
    /// The option describes the training data, so a release of another file stops until it is given again.
    StatedAgain,
    /// The option describes the old model file, and is inherited only if the new file confirms it.
    IfItHolds,
}

macro_rules! option_keys {
    ($($key:ident = $name:expr, $inheritance:ident;)+) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum OptionKey { $($key),+ }

        impl OptionKey {
            pub const ALL: &[Self] = &[$(Self::$key),+];

            pub fn name(self) -> &'static str {
                match self { $(Self::$key => $name),+ }
            }

            pub fn inheritance(self) -> Inheritance {
                match self { $(Self::$key => Inheritance::$inheritance),+ }
            }
        }
    };
}

option_keys! {
    Task = "task", Setting;
    Pooling = "pooling", Setting;
    Prompts = "prompts", Setting;
    DefaultPromptName = "default_prompt_name", Setting;
    MaxTokens = "max_tokens", Setting;
    Normalize = "normalize", Setting;
    Engine = "engine", Setting;
    GpuOptions = GPU_OPTIONS_KEY, Setting;
    JsonOutputs = JSON_OUTPUTS_OPTION, Setting;
    MlServerSettings = SETTINGS_OPTION, Setting;
    Steps = STEPS_OPTION, Never;
    Entry = ENTRY_OPTION, Never;
    Inputs = INPUTS_OPTION, Never;
    Categories = "categories", StatedAgain;
    Classes = CLASSES_OPTION, StatedAgain;
    Columns = "columns", IfItHolds;
    OutputMap = OUTPUT_MAP_OPTION, IfItHolds;
}

impl OptionKey {
    pub fn new(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|key| key.name() == name)
    }
}

pub fn inheritance_of(name: &str) -> Inheritance {
    OptionKey::new(name).map_or(Inheritance::Never, OptionKey::inheritance)
}
