//! Downloads one version of a bucket's prefix, or one object.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::ensure;
use darter_common::bucket::BucketName;
use darter_common::model::FilePatterns;
use darter_common::terminal;
use darter_hub::revision::RevisionFile;
use darter_sources::bucket::{Bucket, BucketError, BucketLogin, BucketSource};
use http::StatusCode;

use super::context::{FileRequest, GetContext};
use super::folder::{self, FileSource, FolderDownload, listed_file_request};
use super::options::GetArgs;
use super::staged::StagedFolder;
use crate::progress::DisplayMode;

/// How often the download starts over because the prefix has changed.
const RESTARTS_MAX: usize = 2;

struct BucketFiles<'a> {
    context: GetContext<'a>,
    bucket: Bucket,
}

/// Runs `darter get s3://BUCKET/PREFIX`. Each file's path in the output folder is its key without the
/// prefix.
pub(super) async fn run(
    args: &GetArgs,
    name: &BucketName,
    patterns: FilePatterns,
    display_mode: DisplayMode,
) -> ExitCode {
    let source = BucketSource {
        name: name.clone(),
        patterns,
        access: args.bucket.clone(),
    };
    let files = match BucketFiles::new(args, source) {
        Ok(files) => files,
        Err(error) => return terminal::fail(&format!("{error:#}")),
    };
    let output = args.options.output.clone();
    let output = output.unwrap_or_else(|| PathBuf::from(name.base_name()));
    let work = async |download: &FolderDownload<'_>| {
        for _ in 0..RESTARTS_MAX {
            match files.download_version(download, &output).await {
                Err(error) if matches!(error.downcast_ref(), Some(BucketError::Changed(_))) => {
                    download
                        .progress
                        .println(&format!("{error}; starting over"));
                }
                result => return result,
            }
        }
        files.download_version(download, &output).await
    };
    folder::run(&files.context, &output, display_mode, work).await
}

impl<'a> BucketFiles<'a> {
    fn new(args: &'a GetArgs, source: BucketSource) -> anyhow::Result<Self> {
        let login = BucketLogin::from_environment(source.name.cloud);
        let endpoint = source
            .endpoint(&login)?
            .parse()
            .map_err(anyhow::Error::msg)?;
        let user_agent_suffix = "";
        let context = GetContext::new(&endpoint, &args.options, user_agent_suffix)?;
        let bucket = Bucket::new(source, &login, context.upstream.upstream.clone())?;
        Ok(Self { context, bucket })
    }

    async fn download_version(
        &self,
        download: &FolderDownload<'_>,
        output: &Path,
    ) -> anyhow::Result<()> {
        let listing = self.bucket.list().await?;
        let revision = &listing.revision;
        let files = revision.files();
        if listing.is_object {
            return download.download_one(self, &files[0]).await;
        }
        let has_checksum = !self.context.options.expected_checksums().is_empty();
        ensure!(
            !has_checksum,
            "--digest and --md5 are for one object, and not for a prefix"
        );
        let staged =
            StagedFolder::open(output, revision.commit.as_deref().unwrap_or_default()).await?;
        download.download_all(self, files, &staged.path).await?;
        if download.has_failed_files() {
            return Ok(());
        }
        self.bucket.confirm(&listing).await?;
        staged.publish(files.iter().map(|file| file.path.as_str()))
    }
}

impl FileSource for BucketFiles<'_> {
    async fn request(&self, file: &RevisionFile) -> anyhow::Result<FileRequest> {
        let (url, headers) = self.bucket.sign(file).await?;
        let mut request = listed_file_request(&self.context, file)?;
        request
            .checksums
            .extend(self.context.options.expected_checksums());
        Ok(FileRequest {
            url: url.to_string().parse()?,
            headers,
            object_bytes: file.size,
            ..request
        })
    }

    fn fatal_error(&self, file: &RevisionFile, status: StatusCode) -> Option<anyhow::Error> {
        Some(self.bucket.download_error(file, status).into())
    }
}
