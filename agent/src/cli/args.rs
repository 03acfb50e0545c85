//! What can be asked for.

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use clap_complete::Shell;
use darter_config::{HostPattern, scalar};
use darter_tools::get::options::GetArgs;

use super::forget::ForgetArgs;
use super::images::ImagesArgs;
use super::node::args::NodeCommand;
use super::pod::PodCommand;
use super::preheat::PreheatArgs;
use super::status::{ListArgs, StatusArgs};
use super::why::WhyArgs;

/// Where an agent's configuration is unless it is said.
pub(super) const CONFIG_FILE: &str = "/etc/darter/config.yaml";

/// Fewest agents of a demo: with fewer than two there is nobody to share with.
const DEMO_AGENTS_MIN: i64 = 2;

/// Most agents of a demo, each a process of its own on one machine.
const DEMO_AGENTS_MAX: i64 = 64;

/// Least size of a demo's image that is taken as a number of bytes: there is no smaller layer worth a demonstration.
const DEMO_BYTES_MIN: u64 = 1024 * 1024;

/// Ten years, as in Dragonfly v1: this CA is bound to one node and its hosts, and nobody renews it in time.
const CA_DAYS: u32 = 3650;

/// Most days of a CA: beyond a century somebody mistyped.
const CA_DAYS_MAX: i64 = 36_500;

/// Nodes that pull the same image fetch each piece from the registry once between them.
#[derive(Clone, Debug, Parser)]
#[command(name = "darter", version)]
pub struct Args {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What to do.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Run the node agent in the foreground, with logs to stderr.
    Agent(AgentArgs),
    /// Get a file over HTTP, through this machine's agent where there is one.
    Get(Box<GetArgs>),
    /// Run a registry and some agents on loopback, pull through each, and show what came from where.
    Demo(DemoArgs),
    /// Make the CA that the agent signs certificates of hijacked hosts with.
    GenCa(GenCaArgs),
    /// Print a new cluster secret: one line, 32 random bytes in base64.
    Secret,
    /// Print the defaults, check a file, or import one of Dragonfly v1.
    Config {
        /// Which of them.
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Make this node's container runtime pull through its agent.
    Node {
        /// What to do.
        #[command(subcommand)]
        command: NodeCommand,
    },
    /// Do what a pod needs besides the agent: the image has no other program.
    Pod {
        /// What to do.
        #[command(subcommand)]
        command: PodCommand,
    },
    /// Say whether this node's agent works, what it spared the registry, and how the last pulls went.
    Status(StatusArgs),
    /// List the members of the cluster, and what each gave this node.
    Peers(ListArgs),
    /// List what is in this node's cache, and where it came from.
    Tasks(ListArgs),
    /// Say where the bytes of an image came from, and why the registry was asked.
    Why(WhyArgs),
    /// Have this node's agent fetch an image or a file before anybody asks for it.
    Preheat(PreheatArgs),
    /// List the images that the nodes of the cluster have and keep.
    Images(ImagesArgs),
    /// Have the cluster ask the registry anew what an image's tag means.
    Forget(ForgetArgs),
    /// Print what has a shell complete darter's commands: source <(darter completion bash).
    Completion {
        /// For which shell.
        shell: Shell,
    },
    /// Print the manual's page: darter manual | man -l -.
    Manual,
    /// Print the version.
    Version,
}

/// Arguments of `darter agent`.
#[derive(Clone, Debug, clap::Args)]
pub struct AgentArgs {
    /// The configuration file.
    #[arg(long, value_name = "FILE", env = "DARTER_CONFIG", default_value = CONFIG_FILE)]
    pub config: PathBuf,
}

/// Arguments of `darter demo`.
#[derive(Clone, Debug, clap::Args)]
pub struct DemoArgs {
    /// How many agents pull.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(DEMO_AGENTS_MIN..=DEMO_AGENTS_MAX))]
    pub agents: u16,
    /// Size of the image, as in 200MiB. Its layers keep their proportions.
    #[arg(long = "size", value_name = "SIZE", value_parser = demo_size)]
    pub size_bytes: Option<u64>,
    /// Print one JSON object as the last line.
    #[arg(long)]
    pub json: bool,
    /// Leave the agents running until Ctrl-C, and print the address of an agent's web page.
    #[arg(long, conflicts_with = "json")]
    pub stay: bool,
}

/// Arguments of `darter gen-ca`.
#[derive(Clone, Debug, clap::Args)]
pub struct GenCaArgs {
    /// The folder for ca.crt and ca.key; made if it is not there.
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
    /// The only hosts that the CA is good for, as in hijack.hosts: names, *.suffix, addresses. Ports are ignored.
    #[arg(long, value_name = "H,...", value_delimiter = ',', required = true, value_parser = host)]
    pub hosts: Vec<HostPattern>,
    /// How long it is valid, in days.
    #[arg(long, value_name = "N", default_value_t = CA_DAYS, value_parser = clap::value_parser!(u32).range(1..=CA_DAYS_MAX))]
    pub days: u32,
    /// Replace a CA that is there already; what it signed is then worthless.
    #[arg(long)]
    pub overwrite: bool,
}

/// What `darter config` can do.
#[derive(Clone, Debug, Subcommand)]
pub enum ConfigCommand {
    /// Print every key with its default and the reason for it, as a file to start from.
    Default,
    /// Say OK, or everything that is wrong with a file, with line and column.
    Check {
        /// The file.
        #[arg(value_name = "FILE", env = "DARTER_CONFIG", default_value = CONFIG_FILE)]
        file: PathBuf,
        /// Check it for another machine: the files and addresses that it names are not looked at.
        #[arg(long)]
        offline: bool,
        /// Print what is in force instead of OK: every key with its value and where that was given, the environment included.
        #[arg(long, conflicts_with = "offline")]
        show: bool,
    },
    /// Turn a dfdaemon.yml of Dragonfly v1 into a configuration, and say on stderr what could not come along. Run it on
    /// the node that it is for, or with --offline: the files and addresses that it names are looked at.
    Import {
        /// The dfdaemon.yml.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Where to write it; stdout unless told.
        #[arg(long, value_name = "FILE")]
        output: Option<PathBuf>,
        /// Replace that file if it is there already.
        #[arg(long, requires = "output")]
        overwrite: bool,
        /// Import it for another machine: the files and addresses that it names are not looked at.
        #[arg(long)]
        offline: bool,
    },
}

/// A host of a list, whose commas may have blanks beside them.
fn host(text: &str) -> Result<HostPattern, &'static str> {
    text.trim().parse()
}

/// The size of an image. A small number without a unit is one whose unit was forgotten.
fn demo_size(text: &str) -> Result<u64, String> {
    match scalar::size(text)? {
        0 => Err("an image has some bytes".to_owned()),
        bytes if bytes < DEMO_BYTES_MIN && text.parse() == Ok(bytes) => Err(format!(
            "'{text}' is {text} bytes: {text}MiB, or {text}B if that is meant"
        )),
        bytes => Ok(bytes),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    fn parse(line: &str) -> Result<Command, clap::Error> {
        Args::try_parse_from(line.split_whitespace()).map(|args| args.command)
    }

    #[test]
    fn the_definition_is_sound() {
        Args::command().debug_assert();
    }

    #[test]
    fn commands_are_parsed() {
        for (line, path) in [
            ("darter agent --config a.yaml", "a.yaml"),
            ("darter agent", "/etc/darter/config.yaml"),
        ] {
            let Command::Agent(agent) = parse(line).unwrap() else {
                panic!()
            };
            assert_eq!(agent.config, PathBuf::from(path), "{line}");
        }
        let Command::Demo(demo) = parse("darter demo").unwrap() else {
            panic!()
        };
        assert_eq!((demo.agents, demo.size_bytes, demo.json), (3, None, false));
        let Command::Demo(demo) = parse("darter demo --agents 5 --size 10MiB --json").unwrap()
        else {
            panic!()
        };
        assert_eq!(
            (demo.agents, demo.size_bytes, demo.json),
            (5, Some(10 << 20), true)
        );
        for (size, bytes) in [("20B", 20), ("20Mi", 20 << 20), ("10485760", 10 << 20)] {
            let Command::Demo(demo) = parse(&format!("darter demo --size {size}")).unwrap() else {
                panic!()
            };
            assert_eq!(demo.size_bytes, Some(bytes), "{size}");
        }
        let Command::GenCa(ca) =
            parse("darter gen-ca --out d --hosts a.org,*.b.org,10.0.0.1:5000").unwrap()
        else {
            panic!()
        };
        assert_eq!((ca.days, ca.overwrite, ca.hosts.len()), (3650, false, 3));
        assert_eq!(ca.hosts[1].to_string(), "*.b.org");
        assert!(matches!(parse("darter secret").unwrap(), Command::Secret));
        assert!(matches!(parse("darter version").unwrap(), Command::Version));
        for (line, path, expected) in [
            ("darter config check f.yaml", "f.yaml", (false, false)),
            ("darter config check", CONFIG_FILE, (false, false)),
            (
                "darter config check --offline f.yaml",
                "f.yaml",
                (true, false),
            ),
            ("darter config check --show", CONFIG_FILE, (false, true)),
        ] {
            let Command::Config {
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
                (PathBuf::from(path), expected),
                "{line}"
            );
        }
        let hosts = [
            "darter",
            "gen-ca",
            "--out",
            "d",
            "--hosts",
            "a.org, *.b.org ,10.0.0.1",
        ];
        let Command::GenCa(ca) = Args::try_parse_from(hosts).unwrap().command else {
            panic!()
        };
        assert_eq!(
            ca.hosts.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["a.org", "*.b.org", "10.0.0.1"]
        );
        let import = parse("darter config import d.yml --output c.yaml").unwrap();
        let Command::Config {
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
            Command::Config {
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
            "darter node configure",
            "darter node configure --runtime rkt",
            "darter node configure --runtime crio --registry ../..",
            "darter node configure --runtime crio --undo --force",
            "darter config import f.yml --overwrite",
            "darter pod chown root /var/lib/darter",
        ] {
            assert_eq!(
                parse(line).unwrap_err().exit_code(),
                i32::from(crate::cli::EXIT_USAGE),
                "{line}"
            );
        }
    }
}
