//! Gets all that a web server's index of a folder leads to, and nothing beside it.
//!
//! A file that is there already, with the source's length and date, is not fetched again.

use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{anyhow, bail};
use darter_common::readable::chain;
use darter_common::terminal;
use darter_upstream::{Asked, OriginError};
use http::header::{AUTHORIZATION, CONTENT_TYPE, LAST_MODIFIED};
use http::{HeaderMap, Method, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use regex::Regex;
use tokio::time::timeout;
use url::Url;

use super::ask::explain;
use super::output::Target;
use super::progress::Meter;
use super::{Call, EXIT_STOPPED, Ended, bounded, name, show};
use crate::demo::progress::Style;

/// Files and folders that are fetched of one index. Past it nothing more is, and the call fails.
const LINKS_MAX: usize = 100_000;

/// Folders inside of each other. Deeper ones are refused: an index that links to itself by another name has no end.
const DEPTH_MAX: usize = 16;

/// Bytes of one index; 100,000 names take 10 MiB.
const INDEX_BYTES_MAX: usize = 32 * 1024 * 1024;

/// How long an index may take.
const INDEX_TIMEOUT: Duration = Duration::from_secs(60);

/// The target of a link, in any quotes or none.
static LINK: LazyLock<Option<Regex>> = LazyLock::new(|| {
    Regex::new(r#"(?is)<a\s[^>]*?href\s*=\s*(?:"([^"]*)"|'([^']*)'|([^\s"'>]+))"#).ok()
});

/// What an index leads to.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Link {
    url: Url,
    /// Below the output folder. Each part is a name.
    path: PathBuf,
    is_folder: bool,
}

/// How many files there were.
#[derive(Default)]
pub(super) struct Count {
    pub(super) fetched: usize,
    /// Those that were here.
    pub(super) same: usize,
    pub(super) failed: usize,
}

/// `darter get --recursive`.
pub(super) async fn run(mut call: Call<'_>, url: &Url, style: Style) -> ExitCode {
    let mut root = url.clone();
    root.set_query(None);
    if !root.path().ends_with('/') {
        root.set_path(&format!("{}/", root.path()));
    }
    let folder = call
        .options
        .output
        .clone()
        .or_else(|| name::of(&root).map(PathBuf::from));
    let folder = folder.unwrap_or_else(|| PathBuf::from("."));
    let (timeout, mut count) = (call.options.timeout, Count::default());
    let ended = bounded(walk(&mut call, root, &folder, style, &mut count), timeout).await;
    tell(&folder, ended, &count, style)
}

/// Says what came of a call for many files.
pub(super) fn tell(
    folder: &Path,
    ended: Result<anyhow::Result<()>, Ended>,
    count: &Count,
    style: Style,
) -> ExitCode {
    let Count {
        fetched,
        same,
        failed,
    } = *count;
    let mut line = format!("{}: {fetched} files fetched", folder.display());
    for (number, what) in [(same, "here already"), (failed, "failed")] {
        if number > 0 {
            line += &format!(", {number} {what}");
        }
    }
    match ended {
        Ok(Ok(())) if failed == 0 && style == Style::Silent => ExitCode::SUCCESS,
        Ok(Ok(())) if failed == 0 => terminal::print(&line),
        Ok(Ok(())) => terminal::fail(&line),
        Ok(Err(error)) => terminal::fail(&format!("{error}\n{line}")),
        Err(Ended::Stopped) => {
            terminal::complain(&format!("stopped; the same command goes on\n{line}"));
            ExitCode::from(EXIT_STOPPED)
        }
        Err(late) => terminal::fail(&format!("{late}\n{line}")),
    }
}

async fn walk(
    call: &mut Call<'_>,
    root: Url,
    folder: &Path,
    style: Style,
    count: &mut Count,
) -> anyhow::Result<()> {
    let mut seen = BTreeSet::from([root.clone()]);
    let mut folders = VecDeque::from([(root, PathBuf::new(), 0)]);
    while let Some((url, below, depth)) = folders.pop_front() {
        for link in links(&url, &below, &index(call, &url).await?) {
            if !seen.insert(link.url.clone()) {
                continue;
            }
            if seen.len() > LINKS_MAX {
                bail!("there are more than {LINKS_MAX} files and folders");
            }
            if link.is_folder {
                if depth == DEPTH_MAX {
                    bail!("{} is more than {DEPTH_MAX} folders deep", link.url);
                }
                folders.push_back((link.url, link.path, depth + 1));
            } else {
                file(call, &link.url, &folder.join(&link.path), style, count).await?;
            }
        }
    }
    Ok(())
}

/// Gets one file, unless it is here. One that fails does not keep the others, unless it is for the password: each further question could
/// lock the account.
async fn file(
    call: &mut Call<'_>,
    url: &Url,
    path: &Path,
    style: Style,
    count: &mut Count,
) -> anyhow::Result<()> {
    let asked = ask(call, &Method::HEAD, url).await.ok();
    let refused = asked
        .as_ref()
        .is_some_and(|asked| asked.response.status() == StatusCode::UNAUTHORIZED);
    if refused && call.headers.contains_key(AUTHORIZATION) {
        count.failed += 1;
        bail!(
            "{url} answered {}: user, password or token are wrong, so nothing more is asked for",
            StatusCode::UNAUTHORIZED
        );
    }
    let there = asked.and_then(|asked| look(&asked));
    if there.is_some_and(|there| Some(there) == here(path)) {
        count.same += 1;
        return Ok(());
    }
    if get(call, url, path, style, count).await
        && let Some((_, modified)) = there
    {
        // Without it the file is fetched once more the next time.
        let _ = File::options()
            .write(true)
            .open(path)
            .and_then(|file| file.set_modified(modified));
    }
    Ok(())
}

/// Gets one file of many, and says what came of it.
pub(super) async fn get(
    call: &mut Call<'_>,
    url: &Url,
    path: &Path,
    style: Style,
    count: &mut Count,
) -> bool {
    let result = match Target::new(path) {
        Ok(target) => show(call, url, &target, style, &Meter::default())
            .await
            .map_err(|error| chain(&error)),
        Err(error) => Err(chain(&error)),
    };
    match &result {
        Ok(line) => {
            count.fetched += 1;
            if style != Style::Silent {
                let _ = terminal::print(line);
            }
        }
        Err(error) => {
            count.failed += 1;
            terminal::complain(&format!("{url}: {error}"));
        }
    }
    result.is_ok()
}

/// Length and date of a file at its source.
fn look(asked: &Asked) -> Option<(u64, SystemTime)> {
    let modified = asked.response.headers().get(LAST_MODIFIED)?.to_str().ok()?;
    Some((
        asked.blob_length()?,
        httpdate::parse_http_date(modified).ok()?,
    ))
}

/// Length and date, in whole seconds, of a file here.
fn here(path: &Path) -> Option<(u64, SystemTime)> {
    let metadata = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
    let seconds = metadata
        .modified()
        .ok()?
        .duration_since(UNIX_EPOCH)
        .ok()?
        .as_secs();
    Some((metadata.len(), UNIX_EPOCH + Duration::from_secs(seconds)))
}

async fn ask(call: &Call<'_>, method: &Method, url: &Url) -> Result<Asked, OriginError> {
    let uri: Uri = url
        .as_str()
        .parse()
        .map_err(|_| OriginError::Broken("its index has a URL that is none"))?;
    let headers: HeaderMap = call.headers.clone();
    call.upstream.get(method, &uri, headers).await
}

/// The text of an index. It is always the source's: an agent has nothing to share of it.
async fn index(call: &Call<'_>, url: &Url) -> anyhow::Result<String> {
    let asked = ask(call, &Method::GET, url)
        .await
        .map_err(|error| anyhow!(explain(&error)))?;
    let (head, body) = asked.response.into_parts();
    if !head.status.is_success() {
        bail!("{url} answered {}", head.status);
    }
    let kind = head
        .headers
        .get(CONTENT_TYPE)
        .and_then(|kind| kind.to_str().ok())
        .unwrap_or_default();
    if !kind.to_ascii_lowercase().contains("html") {
        bail!("{url} is no index of a folder: it is not HTML");
    }
    match timeout(INDEX_TIMEOUT, Limited::new(body, INDEX_BYTES_MAX).collect()).await {
        Ok(Ok(body)) => Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned()),
        Ok(Err(_)) => bail!("the index {url} is larger than {INDEX_BYTES_MAX} bytes, or broke off"),
        Err(_) => bail!("the index {url} took too long"),
    }
}

/// What an index at `url` leads to below itself. Other links are for people: to the folder above, to other orders of the same list.
fn links(url: &Url, below: &Path, html: &str) -> BTreeSet<Link> {
    let Some(pattern) = &*LINK else {
        return BTreeSet::new();
    };
    let targets = pattern
        .captures_iter(html)
        .filter_map(|found| found.iter().skip(1).flatten().next());
    targets
        .filter_map(|target| link(url, below, &unescaped(target.as_str())))
        .collect()
}

fn link(base: &Url, below: &Path, target: &str) -> Option<Link> {
    let mut url = base.join(target).ok()?;
    url.set_fragment(None);
    let rest = url
        .as_str()
        .strip_prefix(base.as_str())
        .filter(|_| url.query().is_none())?;
    let (rest, is_folder) = rest
        .strip_suffix('/')
        .map_or((rest, false), |rest| (rest, true));
    let mut path = below.to_owned();
    for part in rest.split('/') {
        path.push(name::plain(part)?);
    }
    Some(Link {
        url,
        path,
        is_folder,
    })
}

/// Where the links of an index lead and where they would stand, for the targets in `fuzz/`.
#[cfg(feature = "fuzzing")]
pub fn leads(url: &Url, html: &str) -> Vec<(Url, PathBuf)> {
    links(url, Path::new("in"), html)
        .into_iter()
        .map(|link| (link.url, link.path))
        .collect()
}

/// A text without the entities that web servers write in links.
fn unescaped(text: &str) -> String {
    let entities = [
        ("&quot;", "\""),
        ("&#34;", "\""),
        ("&#x27;", "'"),
        ("&#39;", "'"),
        ("&lt;", "<"),
        ("&gt;", ">"),
    ];
    let text = entities
        .iter()
        .fold(text.to_owned(), |text, (entity, character)| {
            text.replace(entity, character)
        });
    // Last, or `&amp;lt;` becomes `<`.
    text.replace("&amp;", "&")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Paths and whether they are folders.
    fn found(html: &str) -> Vec<(String, bool)> {
        let links = links(&"http://h/pool/".parse().unwrap(), Path::new("in"), html);
        links
            .into_iter()
            .map(|link| (link.path.display().to_string(), link.is_folder))
            .collect()
    }

    #[test]
    fn links_are_followed_downwards_only() {
        let html = r#"<a href="../">up</a> <A class=x HREF='a.deb'>a</A> <a href=b/>b</a> <a href="?C=M;O=A">order</a>
            <a href="/pool/c%20d.txt#x">c</a> <a href="http://h/pool/e/f.txt">f</a> <a href="http://other/pool/g">g</a>
            <a href="/etc/passwd">p</a> <a href="x&amp;y&#x27;.txt">x</a> <a href="">self</a> <a href="javascript:x">j</a>
            <a href="http://h/pool/../../h">h</a> <a href="..%2Fi">i</a> <a href="https://h/pool/k">k</a> <a href="l//m">l</a>"#;
        let expected = [
            ("in/..%2Fi", false),
            ("in/a.deb", false),
            ("in/b", true),
            ("in/c d.txt", false),
            ("in/e/f.txt", false),
            ("in/x&y'.txt", false),
        ];
        let mut found = found(html);
        found.sort();
        assert_eq!(
            found,
            expected.map(|(path, is_folder)| (path.to_owned(), is_folder))
        );
    }

    #[test]
    fn an_escaped_ampersand_is_not_unescaped_twice() {
        assert_eq!(unescaped("a&amp;lt;b&lt;"), "a&lt;b<");
    }
}
