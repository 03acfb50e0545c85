//! Downloads the files of an artifact from its registry.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use darter_common::image::{ImageReference, MANIFEST_BYTES_MAX, manifest_accept_header};
use darter_common::model::FilePatterns;
use darter_common::terminal;
use darter_extract::{ArchivedFile, read_files};
use darter_hub::revision::{FILES_MAX, Revision, RevisionFile, check_paths};
use darter_sources::artifact;
use http::header::{ACCEPT, AUTHORIZATION};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::context::{FileRequest, GetContext};
use super::folder::{self, FileSource, FolderDownload, listed_file_request};
use super::options::GetArgs;
use super::request::describe_upstream_error;
use super::staged::StagedFolder;
use crate::docker_credentials;
use crate::progress::DisplayMode;

/// How long a token is given to further files. A registry's tokens last at least a minute.
const TOKEN_REUSE: Duration = Duration::from_secs(30);

/// The timeout for the body of the manifest.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

struct ArtifactFiles<'a> {
    context: GetContext<'a>,
    name: &'a ImageReference,
    manifest_url: Uri,
    password: Option<HeaderValue>,
    /// The registry's challenge, once it has sent one.
    sign_in: Mutex<Option<SignIn>>,
}

struct SignIn {
    challenge: HeaderMap,
    /// The answer to the challenge, and when it was had.
    answer: Option<(HeaderValue, Instant)>,
}

/// Runs `darter get oci://REGISTRY/NAME:TAG`.
pub(super) async fn run(
    args: &GetArgs,
    name: &ImageReference,
    patterns: &FilePatterns,
    display_mode: DisplayMode,
) -> ExitCode {
    let files = match ArtifactFiles::new(args, name).await {
        Ok(files) => files,
        Err(error) => return terminal::fail(&format!("{error:#}")),
    };
    let default_folder = || PathBuf::from(name.path.rsplit('/').next().unwrap_or("."));
    let output = args.options.output.clone().unwrap_or_else(default_folder);
    let work = async |download: &FolderDownload<'_>| {
        let revision = files.list(patterns).await?;
        let staged =
            StagedFolder::open(&output, revision.commit.as_deref().unwrap_or_default()).await?;
        download
            .download_all(&files, revision.files(), &staged.path)
            .await?;
        if download.has_failed_files() {
            return Ok(());
        }
        let folder = staged.path.clone();
        let patterns = patterns.clone();
        match spawn_blocking(move || expand_archives(&revision, &patterns, &folder)).await? {
            Ok(paths) => {
                download.set_file_count(paths.len());
                staged.publish(paths.iter().map(String::as_str))
            }
            Err(error) => {
                staged.discard()?;
                bail!("the artifact's archives give no folder: {error:#}")
            }
        }
    };
    folder::run(&files.context, &output, display_mode, work).await
}

impl<'a> ArtifactFiles<'a> {
    async fn new(args: &'a GetArgs, name: &'a ImageReference) -> anyhow::Result<Self> {
        let has_checksum = !args.options.expected_checksums().is_empty();
        ensure!(
            !has_checksum,
            "name an artifact's digest after `@`, and not with an option"
        );
        let mut url = name.full_name().manifest_url();
        if args.plain_http {
            url = url.replacen("https", "http", 1);
        }
        let user_agent_suffix = "";
        let source = url.parse().map_err(anyhow::Error::msg)?;
        let mut context = GetContext::new(&source, &args.options, user_agent_suffix)?;
        let password = match context.headers.remove(AUTHORIZATION) {
            Some(password) => Some(password),
            None => {
                let stored = docker_credentials::authorization_for(name).await;
                stored.map(HeaderValue::try_from).transpose()?
            }
        };
        Ok(Self {
            context,
            name,
            manifest_url: url.parse()?,
            password,
            sign_in: Mutex::default(),
        })
    }

    async fn list(&self, patterns: &FilePatterns) -> anyhow::Result<Revision> {
        let mut response = self.request_manifest().await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            *self.sign_in.lock().await = Some(SignIn {
                challenge: response.headers().clone(),
                answer: None,
            });
            response = self.request_manifest().await?;
        }
        if response.status() != StatusCode::OK {
            return Err(self.status_error(response.status()));
        }
        let body = Limited::new(response.into_body(), MANIFEST_BYTES_MAX).collect();
        let body = timeout(RESPONSE_TIMEOUT, body)
            .await
            .ok()
            .and_then(Result::ok);
        let manifest = body.context("the manifest broke off, took too long, or is too long")?;
        Ok(artifact::list(
            &self.manifest_url,
            &manifest.to_bytes(),
            patterns,
        )?)
    }

    async fn request_manifest(&self) -> anyhow::Result<Response<Incoming>> {
        let mut headers = self.context.headers.clone();
        headers.extend(self.authorization().await?);
        headers.insert(ACCEPT, manifest_accept_header().try_into()?);
        let client = &self.context.upstream;
        match client
            .request_with_retries(&Method::GET, &self.manifest_url, headers)
            .await
        {
            Ok(followed) => Ok(followed.response),
            Err(error) => {
                let reason = describe_upstream_error(&error);
                bail!(reason.replace("use http://", "use --plain-http"))
            }
        }
    }

    /// Returns the header that the registry has asked for, if any.
    async fn authorization(&self) -> anyhow::Result<HeaderMap> {
        let mut sign_in = self.sign_in.lock().await;
        let Some(SignIn { challenge, answer }) = &mut *sign_in else {
            return Ok(HeaderMap::new());
        };
        answer.take_if(|(_, had_at)| had_at.elapsed() > TOKEN_REUSE);
        if answer.is_none() {
            let name = self.name.full_name();
            let upstream = &self.context.upstream.upstream;
            let password = self.password.clone();
            let value = upstream
                .answer_challenge(
                    &self.manifest_url,
                    name.repository_path(),
                    challenge,
                    password,
                )
                .await
                .map_err(|error| anyhow!(describe_upstream_error(&error)))?;
            let value = value.ok_or_else(|| self.status_error(StatusCode::UNAUTHORIZED))?;
            *answer = Some((value, Instant::now()));
        }
        Ok(answer
            .iter()
            .map(|(value, _)| (AUTHORIZATION, value.clone()))
            .collect())
    }

    fn status_error(&self, status: StatusCode) -> anyhow::Error {
        let advice = match (status.as_u16(), &self.password) {
            (401 | 403, None) => ". It does not exist, or needs a login: run `docker login`",
            (401 | 403, Some(_)) => ". It does not exist, or the login has no access",
            _ => "",
        };
        anyhow!(
            "{}: the registry answered {status}{advice}",
            self.name.full_name()
        )
    }
}

impl FileSource for ArtifactFiles<'_> {
    async fn request(&self, file: &RevisionFile) -> anyhow::Result<FileRequest> {
        Ok(FileRequest {
            headers: self.authorization().await?,
            ..listed_file_request(&self.context, file)?
        })
    }

    fn fatal_error(&self, _: &RevisionFile, status: StatusCode) -> Option<anyhow::Error> {
        Some(self.status_error(status))
    }
}

/// Writes the selected files of the archives in `folder` beside them, and returns the paths of all
/// files of the artifact.
fn expand_archives(
    revision: &Revision,
    patterns: &FilePatterns,
    folder: &Path,
) -> anyhow::Result<Vec<String>> {
    let mut paths = Vec::new();
    let mut seen_count = 0;
    for layer in revision.files() {
        let Some(compression) = layer.archive else {
            paths.push(layer.path.clone());
            continue;
        };
        let write = |mut file: ArchivedFile<'_, '_>| {
            seen_count += 1;
            ensure!(
                seen_count <= FILES_MAX,
                "it has more than {FILES_MAX} files"
            );
            if patterns.selects(&file.path) {
                check_paths([file.path.as_str()].into_iter())?;
                let path = folder.join(&file.path);
                fs::create_dir_all(path.parent().unwrap_or(folder))?;
                file.copy_to(&mut File::create(path)?)?;
                paths.push(file.path);
            }
            Ok(())
        };
        let archive = File::open(folder.join(&layer.path))?;
        read_files(archive, compression, &AtomicBool::new(false), write)??;
    }
    ensure!(!paths.is_empty(), artifact::nothing_selected(seen_count));
    check_paths(paths.iter().map(String::as_str))?;
    Ok(paths)
}
