//! The commands and their arguments.

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use clap_complete::Shell;
use darter_config::DEFAULT_CONFIG_FILE;
use darter_config::scalar;
use darter_runtimes::args::NodeCommand;
use darter_tools::get::options::GetArgs;
use darter_tools::keys::GenCaArgs;

use super::config::ConfigCommand;
use super::extractor::ExtractorArgs;
use super::forget::ForgetArgs;
use super::hold::HoldArgs;
use super::images::ImagesArgs;
use super::pod::PodCommand;
use super::preheat::PreheatArgs;
use super::query::ListArgs;
use super::reload::ReloadArgs;
use super::status::StatusArgs;
use super::why::WhyArgs;

/// The minimum number of agents in a demo. Sharing takes at least two.
const DEMO_AGENTS_MIN: i64 = 2;

/// The maximum number of agents in a demo. Each is a process on the same machine.
const DEMO_AGENTS_MAX: i64 = 64;

/// The smallest demo image size accepted without a unit. With a smaller number, the user has
/// probably forgotten the unit.
const UNITLESS_DEMO_BYTES_MIN: u64 = 1024 * 1024;

/// Share image pulls between nodes, so that the cluster fetches each piece from the registry once.
#[derive(Clone, Debug, Parser)]
#[command(name = "darter", version)]
pub struct Args {
    /// The command to run.
    #[command(subcommand)]
    pub command: CliCommand,
}

/// The top-level commands.
#[derive(Clone, Debug, Subcommand)]
pub enum CliCommand {
    /// Run this node's agent in the foreground, logging to stderr.
    Agent(AgentArgs),
    /// Unpack images into containerd for the agent, as root and without a network.
    Extractor(ExtractorArgs),
    /// Replace a running agent without failing a transfer.
    Reload(ReloadArgs),
    /// Download a file or a model, through the local agent if there is one.
    Get(Box<GetArgs>),
    /// Pull an image through a few agents on this machine, and show the result.
    Demo(DemoArgs),
    /// Create the CA with which the agent intercepts TLS, as docker needs.
    GenCa(GenCaArgs),
    /// Print a new cluster secret, which all nodes must share.
    Secret,
    /// Print the default configuration, check one, or import Dragonfly v1's.
    Config {
        /// The subcommand to run.
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Make this node's container runtime pull through the agent.
    Node {
        /// The subcommand to run.
        #[command(subcommand)]
        command: NodeCommand,
    },
    /// Helper commands that the Helm chart's containers run.
    Pod {
        /// The subcommand to run.
        #[command(subcommand)]
        command: PodCommand,
    },
    /// Show whether darter works, how much traffic it has saved, and recent pulls.
    Status(StatusArgs),
    /// List the cluster's members and the bytes received from each.
    Peers(ListArgs),
    /// List the contents of this node's cache and where they came from.
    Tasks(ListArgs),
    /// Explain why a pull on any node was slow, failed or was not shared.
    Why(WhyArgs),
    /// Fetch an image, a model or a file into the cache ahead of time.
    Preheat(PreheatArgs),
    /// Show or wait for the images and models that nodes must always have.
    Hold(HoldArgs),
    /// List the cluster's images, and which clients could pull them in an outage.
    Images(ImagesArgs),
    /// Make the cluster resolve an image's tag at the registry again.
    Forget(ForgetArgs),
    /// Print a shell completion script: source <(darter completion bash).
    Completion {
        /// The shell to generate the script for.
        shell: Shell,
    },
    /// Print the man page: darter manual | man -l -.
    Manual,
    /// Print the version.
    Version,
}

/// Arguments of `darter agent`.
#[derive(Clone, Debug, clap::Args)]
pub struct AgentArgs {
    /// The configuration file.
    #[arg(long, value_name = "FILE", env = "DARTER_CONFIG", default_value = DEFAULT_CONFIG_FILE)]
    pub config: PathBuf,
    /// Take over from the running agent, or wait for its end if it cannot hand over.
    #[arg(long, env = "TAKE_OVER")]
    pub take_over: bool,
    /// The directory through which a new agent finds the running one to take over from it. With
    /// --take-over, the default is cache.dir. Without either option, no other process can take
    /// over.
    #[arg(long, value_name = "DIR", env = "HANDOVER_DIR")]
    pub handover_dir: Option<PathBuf>,
    /// The agent's pod.
    #[command(flatten)]
    pub pod: super::pod::PodEnvironment,
}

/// Arguments of `darter demo`.
#[derive(Clone, Debug, clap::Args)]
pub struct DemoArgs {
    /// The number of agents.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = clap::value_parser!(u16).range(DEMO_AGENTS_MIN..=DEMO_AGENTS_MAX)
    )]
    pub agents: u16,
    /// The image size, such as 200MiB. Layers are scaled proportionally.
    #[arg(long = "size", value_name = "SIZE", value_parser = parse_demo_size)]
    pub size_bytes: Option<u64>,
    /// Print one JSON object as the last line.
    #[arg(long)]
    pub json: bool,
    /// Print the address of an agent's web page, pull slowly enough to watch, and leave the agents
    /// running until Ctrl-C.
    #[arg(long, conflicts_with = "json")]
    pub stay: bool,
}

/// Parses an image size. A number below `UNITLESS_DEMO_BYTES_MIN` is refused unless it has a unit.
fn parse_demo_size(text: &str) -> Result<u64, String> {
    let has_no_unit = |bytes: u64| text.parse::<u64>() == Ok(bytes);
    match scalar::size(text)? {
        0 => Err("the size must not be zero".to_owned()),
        bytes if bytes < UNITLESS_DEMO_BYTES_MIN && has_no_unit(bytes) => Err(format!(
            "'{text}' is {text} bytes: write {text}MiB, or {text}B if you mean bytes"
        )),
        bytes => Ok(bytes),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    fn parse(line: &str) -> Result<CliCommand, clap::Error> {
        Args::try_parse_from(line.split_whitespace()).map(|args| args.command)
    }

    #[test]
    fn the_command_definitions_pass_the_checks_of_clap() {
        Args::command().debug_assert();
    }

    /// The configuration refuses unknown environment variables that begin with `DARTER_`, so it
    /// must know those that the commands read.
    #[test]
    fn no_environment_variable_of_a_command_makes_the_configuration_invalid() {
        let mut commands = vec![Args::command()];
        let mut variables = Vec::new();
        while let Some(command) = commands.pop() {
            let names = command.get_arguments().filter_map(clap::Arg::get_env);
            let any_value = "/a";
            variables.extend(names.map(|name| (name.display().to_string(), any_value.to_owned())));
            commands.extend(command.get_subcommands().cloned());
        }
        // Only a subcommand reads this variable, so the loop has reached the subcommands.
        assert!(variables.iter().any(|(name, _)| name == "DARTER_AGENT"));
        let file = tempfile::NamedTempFile::new().unwrap();
        darter_config::Config::check_offline(file.path(), variables.into_iter()).unwrap();
    }

    #[test]
    fn commands_are_parsed() {
        for (line, path) in [
            ("darter agent --config a.yaml", "a.yaml"),
            ("darter agent", "/etc/darter/config.yaml"),
        ] {
            let CliCommand::Agent(agent) = parse(line).unwrap() else {
                panic!()
            };
            assert_eq!(agent.config, PathBuf::from(path), "{line}");
        }
        let CliCommand::Demo(demo) = parse("darter demo").unwrap() else {
            panic!()
        };
        assert_eq!((demo.agents, demo.size_bytes, demo.json), (3, None, false));
        let CliCommand::Demo(demo) = parse("darter demo --agents 5 --size 10MiB --json").unwrap()
        else {
            panic!()
        };
        assert_eq!(
            (demo.agents, demo.size_bytes, demo.json),
            (5, Some(10 << 20), true)
        );
        for (size, bytes) in [("20B", 20), ("20Mi", 20 << 20), ("10485760", 10 << 20)] {
            let CliCommand::Demo(demo) = parse(&format!("darter demo --size {size}")).unwrap()
            else {
                panic!()
            };
            assert_eq!(demo.size_bytes, Some(bytes), "{size}");
        }
        let CliCommand::GenCa(ca) =
            parse("darter gen-ca --out d --hosts a.org,*.b.org,10.0.0.1:5000").unwrap()
        else {
            panic!()
        };
        assert_eq!((ca.days, ca.overwrite, ca.hosts.len()), (3650, false, 3));
        assert_eq!(ca.hosts[1].to_string(), "*.b.org");
        assert!(matches!(
            parse("darter secret").unwrap(),
            CliCommand::Secret
        ));
        assert!(matches!(
            parse("darter version").unwrap(),
            CliCommand::Version
        ));
        for (line, path, expected_offline_and_show) in [
            ("darter config check f.yaml", "f.yaml", (false, false)),
            ("darter config check", DEFAULT_CONFIG_FILE, (false, false)),
            (
                "darter config check --offline f.yaml",
                "f.yaml",
                (true, false),
            ),
            (
                "darter config check --show",
                DEFAULT_CONFIG_FILE,
                (false, true),
            ),
        ] {
            let CliCommand::Config {
                command:
                    ConfigCommand::Check {
                        file,
                        offline,
                        show,
                    },
            } = parse(line).unwrap()
            else {
                panic!()
            };
            assert_eq!(
                (file, (offline, show)),
                (PathBuf::from(path), expected_offline_and_show),
                "{line}"
            );
        }
        let args_with_spaced_hosts = [
            "darter",
            "gen-ca",
            "--out",
            "d",
            "--hosts",
            "a.org, *.b.org ,10.0.0.1",
        ];
        let args = Args::try_parse_from(args_with_spaced_hosts).unwrap();
        let CliCommand::GenCa(ca) = args.command else {
            panic!()
        };
        assert_eq!(
            ca.hosts.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["a.org", "*.b.org", "10.0.0.1"]
        );
        let import = parse("darter config import d.yml --output c.yaml").unwrap();
        let CliCommand::Config {
            command:
                ConfigCommand::Import {
                    file,
                    output,
                    overwrite,
                    offline,
                },
        } = import
        else {
            panic!()
        };
        assert_eq!(
            (file, output),
            (PathBuf::from("d.yml"), Some(PathBuf::from("c.yaml")))
        );
        assert!(!overwrite && !offline);
        assert!(matches!(
            parse("darter config default").unwrap(),
            CliCommand::Config {
                command: ConfigCommand::Default
            }
        ));
    }

    #[test]
    fn wrong_arguments_are_usage_errors() {
        for line in [
            "darter",
            "darter agnet",
            "darter demo --agents 1",
            "darter demo --agents 65",
            "darter demo --size 10Gigs",
            "darter demo --size 20",
            "darter demo --size 0",
            "darter gen-ca --out d",
            "darter gen-ca --out d --hosts",
            "darter gen-ca --out d --hosts a..b",
            "darter gen-ca --out d --hosts a --days 0",
            "darter gen-ca --hosts a",
            "darter config",
            "darter config import",
            "darter node configure --root /host",
            "darter node configure --runtime rkt",
            "darter node configure --runtime crio --registry ../..",
            "darter node configure --runtime crio --undo --force",
            "darter config import f.yml --overwrite",
            "darter pod chown root /var/lib/darter",
        ] {
            assert_eq!(
                parse(line).unwrap_err().exit_code(),
                i32::from(darter_common::terminal::EXIT_USAGE),
                "{line}"
            );
        }
    }
}
