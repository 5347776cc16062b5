//! The `starling` binary: a node, and the commands that talk to one.

mod allocator;

use starling_api::process::exit;

fn main() {
    let code = std::panic::catch_unwind(|| {
        starling_cli::Cli::typed().run(|args| {
            allocator::purge_soon();
            starling_node::serve::run(args)
        })
    });
    exit::end(code.unwrap_or(exit::PANICKED))
}
