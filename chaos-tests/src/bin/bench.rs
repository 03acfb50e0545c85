//! The `bench MODE [OPTION...]` binary. `cargo xtask bench` builds and runs it.

#[tokio::main]
async fn main() -> anyhow::Result<std::process::ExitCode> {
    chaos_tests::bench::main().await
}
