//! The `lab [--darter FILE] [FILTER]` binary. `cargo xtask lab` builds and runs it.

#[tokio::main]
async fn main() -> anyhow::Result<std::process::ExitCode> {
    chaos_tests::lab::main().await
}
