//! `darter why`: explains the recorded pulls of an image, file or model on all nodes.
//!
//! In the text output, one *pull* covers all layers of an image, or all files of a model, on one
//! node. The output of `--json` instead has one record for each layer or file.
//!
//! The agent collects the nodes' records of their pulls, and of the requests that failed or
//! bypassed the swarm (`admin::why`). `rollout` finds the latest group of pulls that follow each
//! other with gaps of at most five minutes. `answer` writes the first lines of the output, which
//! sum up what has happened, and `details` writes the rest.

mod answer;
mod details;
mod rollout;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use darter_common::image::ImageReference;
use darter_common::readable::sanitized_json;
use darter_common::terminal::print;
use darter_common::url::{has_clear_host, redact, redact_except_path, redact_if_url};
use darter_exchange::pull::DownloadSummary;
use darter_tools::admin_client::AdminArgs;
use serde_json::Value;
use url::Url;

use super::query::{parse, parse_or_default};
use darter_admin::why::{WhyQuery, WhyView, parse_name};

/// Arguments of `darter why`.
#[derive(Clone, Debug, clap::Args)]
pub struct WhyArgs {
    /// An image, a repository, a file's URL, hf://ORG/MODEL, s3://BUCKET/KEY, or a digest.
    #[arg(value_name = "IMAGE|URL|MODEL|DIGEST")]
    pub what: String,
    /// The agent to contact.
    #[command(flatten)]
    pub agent: AdminArgs,
    /// List all pulls, and not only the slowest.
    #[arg(long, short, conflicts_with = "json")]
    pub verbose: bool,
    /// Print this node's pull of each layer or file as JSON.
    #[arg(long)]
    pub json: bool,
}

/// Prints where the bytes of an image came from and what its pulls waited for, or why they failed.
///
/// # Errors
/// Fails if the name is malformed, or if a request to the agent fails.
pub async fn why(args: &WhyArgs) -> anyhow::Result<ExitCode> {
    let what = as_recorded(&args.what)?;
    let query = parse_name(&what).map_err(anyhow::Error::msg)?;
    if args.json {
        let mut pulls: Vec<Value> = parse(&args.agent.get("/api/v1/pulls").await?)?;
        pulls.retain(|pull| {
            let pull: DownloadSummary = parse_or_default(pull);
            query.matches_task_or_name(&pull.task, &pull.name)
        });
        return Ok(print(&sanitized_json(&pulls.into())));
    }
    let encoded: String = form_urlencoded::byte_serialize(what.as_bytes()).collect();
    let view = parse(
        &args
            .agent
            .get(&format!("/api/v1/why?what={encoded}"))
            .await?,
    )?;
    Ok(print(&format_report(&what, &query, &view, args.verbose)))
}

/// Returns a name in the form in which agents record it, which has no secrets.
fn as_recorded(name: &str) -> anyhow::Result<String> {
    // The digest may be abbreviated, so this is not yet the name of an image.
    if let Some((image, digest)) = name.rsplit_once("@sha")
        && digest.chars().all(|c| c.is_ascii_hexdigit() || c == ':')
        && image.parse::<ImageReference>().is_ok()
    {
        return Ok(name.to_owned());
    }
    let recorded = match Url::parse(name) {
        // `darter get` normalises a URL in the same way.
        Ok(url) if matches!(url.scheme(), "http" | "https") => redact(url),
        Ok(url) if url.scheme() == "s3" => redact_except_path(name),
        _ => redact_if_url(name),
    };
    anyhow::ensure!(
        recorded == name || has_clear_host(&recorded),
        "expected an image, a file's URL, hf://ORG/MODEL, s3://BUCKET/KEY or a digest"
    );
    Ok(recorded)
}

/// Returns the whole output: the first lines (`answer`), the table of pulls, and the notes on
/// causes and next steps.
fn format_report(what: &str, query: &WhyQuery<'_>, view: &WhyView, is_verbose: bool) -> String {
    let report = answer::WhyReport::new(what, query, view);
    let mut paragraphs = vec![
        report.answer().join("\n"),
        details::pull_table(&report, is_verbose),
        details::notes(&report).join("\n"),
    ];
    paragraphs.retain(|paragraph| !paragraph.is_empty());
    paragraphs.join("\n\n")
}
