//! Downloads everything below a web server's directory index.
//!
//! A local file is skipped if it has the same length and modification time as at the upstream.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Display;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{anyhow, bail};
use darter_common::readable::ByteSize;
use darter_common::readable::error_chain;
use darter_common::terminal;
use darter_common::url::redact;
use darter_upstream::{FollowedResponse, UpstreamError};
use http::header::{AUTHORIZATION, CONTENT_TYPE, LAST_MODIFIED};
use http::{HeaderMap, Method, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use regex::Regex;
use tokio::time::timeout;
use url::Url;

use super::context::{
    EXIT_STOPPED, GetContext, Interruption, fetch_with_progress, run_interruptibly,
};
use super::output::OutputPath;
use super::progress::TransferMeter;
use super::request::describe_upstream_error;
use crate::progress::DisplayMode;

/// The most files and directories per invocation. Exceeding it fails the command.
const LINKS_MAX: usize = 100_000;

/// The deepest allowed nesting. An index that links to itself under another name would never end.
const DEPTH_MAX: usize = 16;

/// The size limit for one index. An index of 100,000 files takes 10 MiB.
const INDEX_BYTES_MAX: usize = 32 * 1024 * 1024;

/// How long the body of one index may take to arrive.
const INDEX_TIMEOUT: Duration = Duration::from_secs(60);

/// Matches a link's target, with or without quotes.
static LINK_PATTERN: LazyLock<Option<Regex>> = LazyLock::new(|| {
    Regex::new(r#"(?is)<a\s[^>]*?href\s*=\s*(?:"([^"]*)"|'([^']*)'|([^\s"'>]+))"#).ok()
});

/// An entry of an index.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct IndexLink {
    url: Url,
    /// The path relative to the output directory. Each component is a file name, and so never `..`
    /// or the root.
    path: PathBuf,
    is_folder: bool,
}

/// The number of files, by outcome.
#[derive(Default)]
pub(super) struct FileCounts {
    pub(super) fetched: usize,
    /// Files that were already present.
    pub(super) skipped: usize,
    pub(super) failed: usize,
    /// The total bytes of the fetched files, and the time until the last of them was complete. Only
    /// the download of listed files sets this, from their sizes.
    pub(super) fetched_bytes_and_time: Option<(u64, Duration)>,
}

impl FileCounts {
    /// Prints and counts the outcome of one file's download. `result` has the line that describes
    /// the success, or the error message.
    pub(super) fn print_and_count(
        &mut self,
        url: impl Display,
        result: &Result<String, String>,
        display_mode: DisplayMode,
    ) {
        match result {
            Ok(line) => {
                self.fetched += 1;
                if display_mode != DisplayMode::Silent {
                    let _ = terminal::print(line);
                }
            }
            Err(error) => {
                self.failed += 1;
                terminal::print_to_stderr(&format!("{}: {error}", redact(url)));
            }
        }
    }
}

/// Runs `darter get --recursive`, and returns its exit code.
pub(super) async fn run(context: GetContext<'_>, url: &Url, display_mode: DisplayMode) -> ExitCode {
    let mut root = url.clone();
    // A link is followed only if it begins with `root`. Without a final slash, `/pool` would also
    // match `/pool2`.
    root.set_query(None);
    if !root.path().ends_with('/') {
        root.set_path(&format!("{}/", root.path()));
    }
    let folder = context
        .options
        .output
        .clone()
        .or_else(|| darter_common::file_name::from_url(&root).map(PathBuf::from));
    let folder = folder.unwrap_or_else(|| PathBuf::from("."));
    let timeout = context.options.timeout;
    let mut counts = FileCounts::default();
    let outcome = run_interruptibly(
        download_tree(&context, root, &folder, display_mode, &mut counts),
        timeout,
    )
    .await;
    print_summary(&folder, outcome, &counts, display_mode)
}

/// Prints the summary of a download of several files, and returns the exit code.
pub(super) fn print_summary(
    folder: &Path,
    outcome: Result<anyhow::Result<()>, Interruption>,
    counts: &FileCounts,
    display_mode: DisplayMode,
) -> ExitCode {
    let FileCounts {
        fetched,
        skipped,
        failed,
        fetched_bytes_and_time,
    } = *counts;
    let noun = if fetched == 1 { "file" } else { "files" };
    let mut line = format!("{}: {fetched} {noun} fetched", folder.display());
    if let Some((bytes, time)) = fetched_bytes_and_time {
        line += &format!(" ({} in {:.1} s)", ByteSize(bytes), time.as_secs_f64());
    }
    for (number, what) in [(skipped, "already present"), (failed, "failed")] {
        if number > 0 {
            line += &format!(", {number} {what}");
        }
    }
    match outcome {
        Ok(Ok(())) if failed == 0 && display_mode == DisplayMode::Silent => ExitCode::SUCCESS,
        Ok(Ok(())) if failed == 0 => terminal::print(&line),
        Ok(Ok(())) => terminal::fail(&line),
        Ok(Err(error)) => terminal::fail(&format!("{error:#}\n{line}")),
        Err(Interruption::StopSignal) => {
            terminal::print_to_stderr(&format!("stopped; run the same command to resume\n{line}"));
            ExitCode::from(EXIT_STOPPED)
        }
        Err(timed_out) => terminal::fail(&format!("{timed_out}\n{line}")),
    }
}

/// Downloads the files below `root` into `folder`, breadth first.
async fn download_tree(
    context: &GetContext<'_>,
    root: Url,
    folder: &Path,
    display_mode: DisplayMode,
    counts: &mut FileCounts,
) -> anyhow::Result<()> {
    let mut seen_urls = BTreeSet::from([root.clone()]);
    let mut pending_indexes = VecDeque::from([(root, PathBuf::new(), 0)]);
    while let Some((url, relative_dir, depth)) = pending_indexes.pop_front() {
        for link in links_below(&url, &relative_dir, &fetch_index(context, &url).await?) {
            if !seen_urls.insert(link.url.clone()) {
                continue;
            }
            if seen_urls.len() > LINKS_MAX {
                bail!("there are more than {LINKS_MAX} files and directories");
            }
            if link.is_folder {
                if depth == DEPTH_MAX {
                    bail!(
                        "{} is more than {DEPTH_MAX} directories deep",
                        redact(&link.url)
                    );
                }
                pending_indexes.push_back((link.url, link.path, depth + 1));
            } else {
                download_if_changed(
                    context,
                    &link.url,
                    &folder.join(&link.path),
                    display_mode,
                    counts,
                )
                .await?;
            }
        }
    }
    Ok(())
}

/// Downloads one file, unless the local file has the same length and modification time. A failure
/// does not stop the downloads of the other files, unless the upstream has rejected the credentials
/// in the HEAD request for this file. In that case, further requests could make the upstream lock
/// the user out.
async fn download_if_changed(
    context: &GetContext<'_>,
    url: &Url,
    path: &Path,
    display_mode: DisplayMode,
    counts: &mut FileCounts,
) -> anyhow::Result<()> {
    // A failed HEAD only means that the file cannot be skipped.
    let head_result = request(context, &Method::HEAD, url).await.ok();
    let is_unauthorized = head_result
        .as_ref()
        .is_some_and(|head| head.response.status() == StatusCode::UNAUTHORIZED);
    if is_unauthorized && context.headers.contains_key(AUTHORIZATION) {
        counts.failed += 1;
        bail!(
            "{} answered {}: the user, password or token is wrong, so no more requests are sent",
            redact(url),
            StatusCode::UNAUTHORIZED
        );
    }
    let upstream_version = head_result.and_then(|head| version_in_response(&head));
    if upstream_version.is_some_and(|version| Some(version) == local_version(path)) {
        counts.skipped += 1;
        return Ok(());
    }
    // The file gets the upstream's modification time, so that the next invocation can skip it.
    if download_and_count(context, url, path, display_mode, counts).await
        && let Some((_, modified)) = upstream_version
    {
        // If this fails, the next invocation just fetches the file again.
        let _ = File::options()
            .write(true)
            .open(path)
            .and_then(|file| file.set_modified(modified));
    }
    Ok(())
}

/// Downloads one of many files, and prints and counts the outcome. Returns whether it succeeded.
async fn download_and_count(
    context: &GetContext<'_>,
    url: &Url,
    path: &Path,
    display_mode: DisplayMode,
    counts: &mut FileCounts,
) -> bool {
    let result = match OutputPath::new(path) {
        Ok(target) => fetch_with_progress(
            context,
            url,
            &target,
            display_mode,
            &TransferMeter::default(),
        )
        .await
        .map_err(|error| error_chain(&error)),
        Err(error) => Err(error_chain(&error)),
    };
    counts.print_and_count(url, &result, display_mode);
    result.is_ok()
}

/// Returns a file's length and modification time at the upstream.
fn version_in_response(followed: &FollowedResponse) -> Option<(u64, SystemTime)> {
    let modified = followed
        .response
        .headers()
        .get(LAST_MODIFIED)?
        .to_str()
        .ok()?;
    Some((
        followed.blob_length()?,
        httpdate::parse_http_date(modified).ok()?,
    ))
}

/// Returns a local file's length and modification time. The time is rounded down to a second, which
/// is the precision of `Last-Modified`.
fn local_version(path: &Path) -> Option<(u64, SystemTime)> {
    let metadata = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
    let seconds = metadata
        .modified()
        .ok()?
        .duration_since(UNIX_EPOCH)
        .ok()?
        .as_secs();
    Some((metadata.len(), UNIX_EPOCH + Duration::from_secs(seconds)))
}

/// Sends a request directly to the upstream, and follows its redirects.
async fn request(
    context: &GetContext<'_>,
    method: &Method,
    url: &Url,
) -> Result<FollowedResponse, UpstreamError> {
    let uri: Uri = url
        .as_str()
        .parse()
        .map_err(|_| UpstreamError::InvalidResponse("its index has an invalid URL"))?;
    let headers: HeaderMap = context.headers.clone();
    context
        .upstream
        .request_with_retries(method, &uri, headers)
        .await
}

/// Fetches an index, always directly from the upstream, because agents cannot share an index with
/// their peers.
async fn fetch_index(context: &GetContext<'_>, url: &Url) -> anyhow::Result<String> {
    let followed = request(context, &Method::GET, url)
        .await
        .map_err(|error| anyhow!(describe_upstream_error(&error)))?;
    let (head, body) = followed.response.into_parts();
    let url = redact(url);
    if !head.status.is_success() {
        bail!("{url} answered {}", head.status);
    }
    let content_type = head
        .headers
        .get(CONTENT_TYPE)
        .and_then(|content_type| content_type.to_str().ok())
        .unwrap_or_default();
    if !content_type.to_ascii_lowercase().contains("html") {
        bail!("{url} is not a directory index: it is not HTML");
    }
    match timeout(INDEX_TIMEOUT, Limited::new(body, INDEX_BYTES_MAX).collect()).await {
        Ok(Ok(body)) => Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned()),
        Ok(Err(_)) => bail!("the index {url} is larger than {INDEX_BYTES_MAX} bytes, or broke off"),
        Err(_) => bail!("the index {url} took too long"),
    }
}

/// Returns the links of the index `html` that lead below its `url`. This skips links to the parent
/// directory, and to the same index in another sort order. `relative_dir` is the index's local
/// directory, relative to the output directory.
fn links_below(url: &Url, relative_dir: &Path, html: &str) -> BTreeSet<IndexLink> {
    let Some(pattern) = &*LINK_PATTERN else {
        return BTreeSet::new();
    };
    // The pattern has one group for each style of quotes, and one of them matches.
    let targets = pattern
        .captures_iter(html)
        .filter_map(|groups| groups.iter().skip(1).flatten().next());
    targets
        .filter_map(|target| {
            resolve_link(
                url,
                relative_dir,
                &html_escape::decode_html_entities(target.as_str()),
            )
        })
        .collect()
}

/// Resolves one link of the index at `base`. Returns `None` unless it leads below that index, and
/// each segment of its path below the index is a valid file name.
fn resolve_link(base: &Url, relative_dir: &Path, target: &str) -> Option<IndexLink> {
    let mut url = base.join(target).ok()?;
    url.set_fragment(None);
    // A link with a query is taken to be the same index in another sort order.
    if url.query().is_some() {
        return None;
    }
    let rest = url.as_str().strip_prefix(base.as_str())?;
    let (rest, is_folder) = match rest.strip_suffix('/') {
        Some(rest) => (rest, true),
        None => (rest, false),
    };
    let mut path = relative_dir.to_owned();
    for path_segment in rest.split('/') {
        path.push(darter_common::file_name::from_segment(path_segment)?);
    }
    Some(IndexLink {
        url,
        path,
        is_folder,
    })
}

/// Returns the URLs and output paths of an index's links, for the fuzz targets in `fuzz/`. The
/// paths begin with `in/`, an arbitrary directory name.
#[cfg(feature = "fuzzing")]
pub fn index_links(url: &Url, html: &str) -> Vec<(Url, PathBuf)> {
    links_below(url, Path::new("in"), html)
        .into_iter()
        .map(|link| (link.url, link.path))
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Returns the local path of each link that is followed, and whether it is a directory.
    fn followed_links(html: &str) -> Vec<(String, bool)> {
        let links = links_below(&"http://h/pool/".parse().unwrap(), Path::new("in"), html);
        links
            .into_iter()
            .map(|link| (link.path.display().to_string(), link.is_folder))
            .collect()
    }

    #[test]
    fn an_escaped_ampersand_is_not_unescaped_twice() {
        assert_eq!(
            followed_links("<a href='a&amp;lt;b&lt;'>"),
            [("in/a&lt;b<".to_owned(), false)]
        );
    }

    #[test]
    fn links_are_followed_downwards_only() {
        let html = r#"<a href="../">up</a> <A class=x HREF='a.deb'>a</A> <a href=b/>b</a> <a href="?C=M;O=A">order</a>
            <a href="/pool/c%20d.txt#x">c</a> <a href="http://h/pool/e/f.txt">f</a> <a href="http://other/pool/g">g</a>
            <a href="/etc/passwd">p</a> <a href="x&amp;y&#x27;.txt">x</a> <a href="">self</a> <a href="javascript:x">j</a>
            <a href="http://h/pool/../../h">h</a> <a href="..%2Fi">i</a> <a href="https://h/pool/k">k</a> <a href="l//m">l</a>"#;
        let expected = [
            // This name stays encoded, because decoding it would yield a path separator.
            ("in/..%2Fi", false),
            ("in/a.deb", false),
            ("in/b", true),
            ("in/c d.txt", false),
            ("in/e/f.txt", false),
            ("in/x&y'.txt", false),
        ];
        let mut found = followed_links(html);
        found.sort();
        assert_eq!(
            found,
            expected.map(|(path, is_folder)| (path.to_owned(), is_folder))
        );
    }
}
