//! `darter get`: downloads a file over HTTP, through the local agent if there is one, or else from
//! the upstream.
//!
//! The modules, in reading order:
//!
//! - `options` parses the arguments, with `headers` and `netrc`.
//! - `context` has what the downloads of one invocation share.
//! - `name` and `output` choose and write the output file.
//! - `transfer` downloads the file. `request` sends each request, `check` verifies hashes, and
//!   `limit` throttles. Without the agent, `source` sends the requests to the upstream, and `trust`
//!   decides how its certificate is verified.
//! - `progress` shows the download, with the figures that `poll` gets from the agent.
//! - `index` downloads the files in a web server's directory index, and `folder` those that `model`,
//!   `bucket` or `artifact` has listed. For the last two, `staged` makes them appear together.
//! - [`dfget`] downloads a file for scripts that were written for `dfget`, the client of
//!   Dragonfly v1.
//!
//! The command exchanges no pieces with peers itself. It uses the agent as a proxy and falls back
//! to the upstream. A *bypass* here means that the command does not use the agent as its proxy.

mod artifact;
mod bucket;
mod check;
mod context;
pub mod dfget;
mod folder;
mod headers;
mod index;
mod limit;
mod model;
mod netrc;
pub mod options;
mod output;
mod poll;
mod progress;
mod request;
mod source;
mod staged;
#[cfg(test)]
mod tests;
mod transfer;
pub(crate) mod trust;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use darter_common::model::FilePatterns;
use darter_common::readable::error_chain;
use darter_common::terminal;
use futures_util::future::LocalBoxFuture;
use http::header::AUTHORIZATION;
use http::{HeaderMap, StatusCode};
use url::Url;

use self::context::{
    EXIT_STOPPED, GetContext, Interruption, fetch_with_progress, format_size,
    needs_direct_connection, run_interruptibly,
};
#[cfg(feature = "fuzzing")]
pub use self::index::index_links;
use self::options::{AgentChoice, GetArgs, GetOptions, GetSource, SourceUrl};
use self::output::OutputPath;
use self::progress::TransferMeter;
use self::transfer::TransferError;
use crate::progress::DisplayMode;

/// Returns the warnings about `--insecure` and `--cacerts`, if those are set.
fn tls_option_warnings(options: &GetOptions) -> Vec<&'static str> {
    let mut lines = Vec::new();
    if options.insecure {
        lines.push(
            "WARNING: --insecure: the server is not verified, so an attacker could read or alter \
             the transfer",
        );
    }
    if needs_direct_connection(options) && options.agent != AgentChoice::None {
        lines
            .push("bypassing the agent: --cacerts and --insecure only apply to direct connections");
    }
    lines
}

/// Runs `darter get`, and returns its exit code.
pub fn run(args: &GetArgs) -> LocalBoxFuture<'_, ExitCode> {
    Box::pin(async move {
        let GetArgs {
            source,
            options,
            recursive,
            patterns,
            quiet,
            ..
        } = args;
        let patterns = match check_options(args).and_then(|has_files| patterns.patterns(has_files))
        {
            Ok(patterns) => patterns,
            Err(error) => return terminal::fail(&error),
        };
        for line in tls_option_warnings(options) {
            terminal::print_to_stderr(line);
        }
        let display_mode = DisplayMode::choose(*quiet);
        let source = match source {
            GetSource::Url(source) => source,
            GetSource::Bucket(name) => {
                return bucket::run(args, name, patterns, display_mode).await;
            }
            GetSource::Artifact(name) => {
                return artifact::run(args, name, &patterns, display_mode).await;
            }
        };
        // A model comes from the hub that the agent uses, unless the user has named another hub in
        // `HF_ENDPOINT`.
        let source = match source.with_agent_hub_as_default(&options.agent).await {
            Ok(source) => source,
            Err(error) => return terminal::fail(&format!("{error:#}")),
        };
        let user_agent_suffix = "";
        let context = match GetContext::new(&source, options, user_agent_suffix) {
            Ok(context) => context,
            Err(error) => return terminal::fail(&format!("{error:#}")),
        };
        match &source.model {
            // This downloads a whole model, or several of its files. If the user may mean just one
            // file, as in `hf://org/model/config.json`, `run_single` below tries that first.
            Some((hub, model))
                if model.possible_file_path().is_none() || *recursive || !patterns.is_empty() =>
            {
                model::run(context, hub, model, &patterns, display_mode).await
            }
            _ if *recursive => index::run(context, &source.url, display_mode).await,
            _ => run_single(context, &source, display_mode).await,
        }
    })
}

/// Fails if an option does not suit the source. Returns whether the source has files to select.
fn check_options(args: &GetArgs) -> Result<bool, String> {
    let source = &args.source;
    args.bucket.check(matches!(source, GetSource::Bucket(_)))?;
    if args.plain_http && !matches!(source, GetSource::Artifact(_)) {
        return Err("--plain-http is for oci://".to_owned());
    }
    Ok(!matches!(source, GetSource::Url(url) if url.model.is_none()))
}

/// Downloads one file, and prints the result.
async fn run_single(
    context: GetContext<'_>,
    source: &SourceUrl,
    display_mode: DisplayMode,
) -> ExitCode {
    let url = &source.url;
    let is_model = source.model.is_some();
    let target = match output_path(context.options.output.as_deref(), url) {
        Ok(target) => target,
        Err(error) => return terminal::fail(&format!("{error:#}")),
    };
    let timeout = context.options.timeout;
    let meter = TransferMeter::default();
    let download = fetch_with_progress(&context, url, &target, display_mode, &meter);
    let outcome = run_interruptibly(download, timeout).await;
    // If the hub has no such file, the path after the model's name may be that of a folder in the
    // model's repository.
    if let (Some((hub, model)), Ok(Err(error))) = (&source.model, &outcome)
        && error.upstream_status() == Some(StatusCode::NOT_FOUND)
    {
        return model::run(context, hub, model, &FilePatterns::default(), display_mode).await;
    }
    match outcome {
        Ok(Ok(summary)) if display_mode != DisplayMode::Silent => terminal::print(&summary),
        Ok(Ok(_)) => ExitCode::SUCCESS,
        // This error gets no hint on resuming, because a wrong hash or a failed write deletes the
        // partial file.
        Ok(Err(error @ TransferError::Output(_))) => terminal::fail(&error_chain(&error)),
        Ok(Err(error)) if is_model && model::is_refusal(&error) => terminal::fail(&format!(
            "{}\n{}",
            error_chain(&error),
            model::token_advice(&context)
        )),
        Ok(Err(error)) if error.upstream_status() == Some(StatusCode::UNAUTHORIZED) => {
            let failure = with_resume_hint(&error_chain(&error), &meter);
            let advice = credentials_advice(&context.headers);
            terminal::fail(&format!("{failure}\n{advice}"))
        }
        Ok(Err(error)) => terminal::fail(&with_resume_hint(&error_chain(&error), &meter)),
        Err(Interruption::StopSignal) => {
            terminal::print_to_stderr(&with_resume_hint(
                &Interruption::StopSignal.to_string(),
                &meter,
            ));
            ExitCode::from(EXIT_STOPPED)
        }
        Err(Interruption::TimedOut) => terminal::fail(&with_resume_hint(
            &Interruption::TimedOut.to_string(),
            &meter,
        )),
    }
}

/// Tells the user what to do after a 401 for a request with these `headers`.
fn credentials_advice(headers: &HeaderMap) -> &'static str {
    if headers.contains_key(AUTHORIZATION) {
        "Check the user, password or token in the URL, in .netrc or in the Authorization header."
    } else {
        "No Authorization header was sent. For a password, add this host to .netrc and use --netrc. \
         For a token, put the line `Authorization: Bearer TOKEN` into a file and use -H @FILE."
    }
}

/// Returns the path given with `-o`, or else the file name in the URL.
fn output_path(output: Option<&Path>, url: &Url) -> anyhow::Result<OutputPath> {
    // Parameters after a missing or escaped `?` may be secrets, and directories are widely readable.
    let has_parameters = |name: &String| name.contains(['?', '&', ';']) && name.contains('=');
    let name_in_url = || {
        let name = darter_common::file_name::from_url(url).filter(|name| !has_parameters(name));
        name.map(PathBuf::from)
    };
    let path = output.map(Path::to_owned).or_else(name_in_url);
    let path = path.context("the URL has no file name: set one with -o FILE")?;
    Ok(OutputPath::new(&path)?)
}

/// Appends to an error message the number of bytes after which the same command would resume.
fn with_resume_hint(error: &str, meter: &TransferMeter) -> String {
    match meter.resumable_bytes() {
        0 => error.to_owned(),
        bytes => format!(
            "{error}; the same command goes on from the {} already received",
            format_size(bytes)
        ),
    }
}
