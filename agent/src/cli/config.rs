//! `darter config default`, `darter config check FILE` and `darter config import FILE`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Subcommand;
use darter_common::readable::ByteSize;
use darter_common::terminal::{fail, fail_as_usage_error, print, print_to_stderr};
use darter_config::{CacheConfig, Config, OfflineReport, defaults, dfdaemon};
use darter_store::DiskSpace;

use darter_config::DEFAULT_CONFIG_FILE;
use darter_config::env_variables;
use darter_tools::atomic_file;

/// The subcommands of `darter config`.
#[derive(Clone, Debug, Subcommand)]
pub enum ConfigCommand {
    /// Print a starter file with every key, its default and an explanation.
    Default,
    /// Check a file, and print OK or every problem with its line and column.
    Check {
        /// The configuration file.
        #[arg(value_name = "FILE", env = "DARTER_CONFIG", default_value = DEFAULT_CONFIG_FILE)]
        file: PathBuf,
        /// Check for another machine: do not verify the files and addresses that it refers to.
        #[arg(long)]
        offline: bool,
        /// Print the effective configuration instead of OK: every key, its value and its source,
        /// including the environment.
        #[arg(long)]
        show: bool,
    },
    /// Convert a Dragonfly v1 dfdaemon.yml, and list unsupported settings on stderr. The files and
    /// addresses that it refers to are verified, so run this on the target node or use --offline.
    Import {
        /// The dfdaemon.yml to convert.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Write to this file instead of stdout.
        #[arg(long, value_name = "FILE")]
        output: Option<PathBuf>,
        /// Replace the output file if it exists.
        #[arg(long, requires = "output")]
        overwrite: bool,
        /// Import for another machine: do not verify the files and addresses that it refers to.
        #[arg(long)]
        offline: bool,
    },
}

/// The output for a valid file.
const OK: &str = "OK";

/// Runs the command. Environment variables override the checked file, as they do for an agent. An
/// invalid file results in exit code 2, like a usage error.
pub fn run(command: &ConfigCommand) -> ExitCode {
    match command {
        ConfigCommand::Default => print(defaults::yaml().trim_end()),
        ConfigCommand::Check {
            file,
            offline: true,
            show,
        } => check_offline(file, *show),
        ConfigCommand::Check { file, show, .. } => check(file, *show),
        ConfigCommand::Import {
            file,
            output,
            overwrite,
            offline,
        } => import(file, output.as_deref(), *overwrite, *offline),
    }
}

fn check(file: &Path, show: bool) -> ExitCode {
    let mut config = match Config::load(file, env_variables()) {
        Ok(config) => config,
        Err(problems) => return fail_as_usage_error(&problems.to_string()),
    };
    let CacheConfig { dir, min_free, .. } = &config.cache;
    config.warnings.extend(full_disk_warning(dir, *min_free));
    if show {
        print_ok(&config.warnings, config.show().trim_end())
    } else {
        print_ok(&config.warnings, OK)
    }
}

/// Returns a warning if the disk of the cache has less free space than `min_free`. The cache's
/// directory `dir` need not exist yet.
fn full_disk_warning(dir: &Path, min_free: DiskSpace) -> Option<String> {
    let disk = dir
        .ancestors()
        .find_map(|dir| rustix::fs::statvfs(dir).ok())?;
    let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
    let min_free_bytes = min_free.bytes(disk.f_blocks.saturating_mul(disk.f_frsize));
    (free_bytes < min_free_bytes).then(|| {
        format!(
            "the disk of {} has {} free, less than cache.min_free ({}): this agent will share a \
             blob with peers while it downloads it, but will not store it afterwards",
            dir.display(),
            ByteSize(free_bytes),
            ByteSize(min_free_bytes)
        )
    })
}

/// Checks a file that is meant for another machine. The files and addresses that it refers to are
/// therefore not checked.
fn check_offline(file: &Path, show: bool) -> ExitCode {
    match Config::check_offline(file, env_variables()) {
        Ok(OfflineReport {
            warnings,
            unchecked,
            effective_yaml,
        }) => {
            if !unchecked.is_empty() {
                print_to_stderr(&format!("not checked: {}", unchecked.join(", ")));
            }
            print_ok(&warnings, if show { effective_yaml.trim_end() } else { OK })
        }
        Err(problems) => fail_as_usage_error(&problems.to_string()),
    }
}

/// Reports a valid configuration and its warnings.
fn print_ok(warnings: &[String], output: &str) -> ExitCode {
    for warning in warnings {
        print_to_stderr(&format!("warning: {warning}"));
    }
    print(output)
}

/// Converts a Dragonfly v1 `dfdaemon.yml` and writes the result to stdout or `output`. Lists
/// unsupported settings on stderr. Writes nothing if the file is invalid.
fn import(from: &Path, output: Option<&Path>, overwrite: bool, offline: bool) -> ExitCode {
    let imported = match dfdaemon::load(from, offline) {
        Ok(imported) => imported,
        Err(problems) => return fail_as_usage_error(&problems.to_string()),
    };
    print_to_stderr(&imported.notes.to_string());
    let Some(output) = output else {
        return print(imported.yaml.trim_end());
    };
    match atomic_file::write_or_suggest_overwrite_flag(
        output,
        &imported.yaml,
        atomic_file::PUBLIC_MODE,
        overwrite,
    ) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&format!("{error:#}")),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_problems_gives_exit_code_2() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let show = false;
        // Exit codes are compared by their debug output.
        let check = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            format!("{:?}", check(file.path(), show))
        };
        assert_eq!(
            check("verify: streaming"),
            format!("{:?}", ExitCode::SUCCESS)
        );
        assert_eq!(check("verify: never"), format!("{:?}", ExitCode::from(2)));
        assert_eq!(
            check("secret_file: /nowhere"),
            format!("{:?}", ExitCode::from(2))
        );
        // The file still has the missing `secret_file`, which an offline check does not look for.
        assert_eq!(
            format!("{:?}", check_offline(file.path(), show)),
            format!("{:?}", ExitCode::SUCCESS)
        );
        assert_eq!(
            format!("{:?}", super::check(Path::new("/nowhere"), show)),
            format!("{:?}", ExitCode::from(2))
        );
    }

    #[test]
    fn an_import_is_valid_and_only_overwrites_on_request() {
        let folder = tempfile::tempdir().unwrap();
        let from = folder.path().join("dfdaemon.yml");
        let output = folder.path().join("config.yaml");
        std::fs::write(
            &from,
            "proxies: [{regx: 'blobs/sha256.*'}]\nratelimit: 100M\n",
        )
        .unwrap();
        let offline = false;
        let show = false;
        let import = |overwrite| {
            format!(
                "{:?}",
                super::import(&from, Some(&output), overwrite, offline)
            )
        };
        let code = |code: u8| format!("{:?}", ExitCode::from(code));
        let overwrite = true;
        let no_overwrite = false;
        assert_eq!(import(no_overwrite), code(0));
        assert_eq!(format!("{:?}", super::check(&output, show)), code(0));
        std::fs::write(&output, "mine").unwrap();
        assert_eq!(
            (
                import(no_overwrite),
                std::fs::read_to_string(&output).unwrap()
            ),
            (code(1), "mine".to_owned())
        );
        assert_eq!(import(overwrite), code(0));
        assert!(
            std::fs::read_to_string(&output)
                .unwrap()
                .contains("blobs/sha256.*")
        );
        std::fs::remove_file(&output).unwrap();
        // An invalid regular expression, a file of Dragonfly v2, and an empty file.
        for refused in [
            "proxies: [{regx: '('}]\n",
            "scheduler: {}\nproxy: {registryMirror: {}}\n",
            "",
        ] {
            std::fs::write(&from, refused).unwrap();
            assert_eq!(
                (import(overwrite), output.exists()),
                (code(2), false),
                "{refused}"
            );
        }
    }

    #[test]
    fn a_disk_below_min_free_is_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        let cache = dir.path().join("not/yet");
        assert_eq!(full_disk_warning(&cache, DiskSpace::Bytes(0)), None);
        let warning = full_disk_warning(&cache, DiskSpace::Bytes(1 << 60)).unwrap();
        assert!(warning.contains("less than cache.min_free"), "{warning}");
    }
}
