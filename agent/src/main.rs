//! The `darter` binary. It embeds the ID of the git commit, and so is recompiled for every commit.
//! All logic is in the library, to keep that recompilation short.

mod commit;

use std::process::ExitCode;

/// mimalloc returns memory to the system after a pull. With glibc's allocator, an idle agent uses
/// twice as much memory as with mimalloc. musl's allocator, the default for static builds, spends
/// twice as much time in the kernel as mimalloc.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    darter_agent::program::main(commit::abbreviated_id())
}
