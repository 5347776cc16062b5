//! The `starling` binary: a node, and the commands that talk to one.

mod allocator;

use starling_api::process::exit;

fn main() {
    let code = std::panic::catch_unwind(|| {
        let cli = starling_cli::Cli::parse_command_line();
        if cli.has_memory_limit() {
            allocator::purge_soon();
        }
        cli.run(starling_node::serve::run)
    });
    exit::end(code.unwrap_or(exit::PANICKED))
}
