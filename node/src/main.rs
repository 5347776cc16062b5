//! The `starling` binary: a node, and the commands that talk to one.

mod allocator;
mod cli;

use starling_api::process::exit;

fn main() {
    #[cfg(feature = "tables")]
    starling_engine::set_sample_reader(starling_rows::sample::columns);
    let code = std::panic::catch_unwind(|| cli::Cli::typed().run());
    exit::end(code.unwrap_or(exit::PANICKED))
}
