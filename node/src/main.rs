//! The `starling` binary: a node, and the commands that talk to one.

mod allocator;
mod cli;
#[cfg(feature = "tables")]
mod worker;

use std::process::ExitCode;

fn main() -> ExitCode {
    #[cfg(feature = "tables")]
    starling_serving::set_sample_reader(starling_rows::sample::columns);
    cli::Cli::typed().run()
}
