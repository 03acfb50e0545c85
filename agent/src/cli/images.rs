//! `darter images`: lists the images in the cluster and releases kept ones.

use std::process::ExitCode;

use anyhow::ensure;
use darter_common::readable::{ByteSize, named, plain, plain_json};
use darter_common::terminal::{complain, print};
use darter_images::{ImageListing, ListedImage};
use http::Method;
use serde_json::Value;

use super::preheat::image_reference;
use super::status::{ListArgs, parse, short, short_name, table};

/// Arguments of `darter images`.
#[derive(Clone, Debug, clap::Args)]
pub struct ImagesArgs {
    /// Stop keeping this image. It stays cached until the space is needed.
    #[arg(long, value_name = "IMAGE", conflicts_with = "json")]
    pub release: Option<String>,
    /// The agent to contact and the output format.
    #[command(flatten)]
    pub list: ListArgs,
}

/// Prints the images, or releases one.
///
/// # Errors
/// Fails if the request to the agent fails or no node keeps the image to release.
pub async fn images(args: &ImagesArgs) -> anyhow::Result<ExitCode> {
    let agent = &args.list.agent;
    let listing = agent.get("/api/v1/images").await?;
    let ImageListing { images, silent } = parse(&listing)?;
    if let Some(image) = &args.release {
        let name = image_reference(image)?.name();
        let is_kept = images.iter().any(|it| it.name == name && it.kept > 0);
        ensure!(
            is_kept || !silent.is_empty(),
            "no node keeps {name}; `darter images` lists the kept images"
        );
        let (status, _) = agent
            .call(
                Method::DELETE,
                &format!("/api/v1/kept/{name}"),
                &Value::Null,
            )
            .await?;
        ensure!(
            status.is_success(),
            "the agent did not release {name}: {status}"
        );
        return Ok(print(&format!("{name} is no longer kept")));
    }
    if args.list.json {
        return Ok(print(&plain_json(&listing)));
    }
    if !silent.is_empty() {
        complain(&format!(
            "these members did not answer, or run an earlier release: {}",
            named(silent)
        ));
    }
    let row = |image: &ListedImage| {
        [
            short_name(&image.name.to_string()),
            plain(short(&image.digest)).into_owned(),
            ByteSize(image.bytes).to_string(),
            plain(&platforms(image)).into_owned(),
            image.nodes.to_string(),
            image.kept.to_string(),
        ]
    };
    Ok(print(
        table(
            ["IMAGE", "DIGEST", "SIZE", "PLATFORMS", "NODES", "KEPT ON"],
            images.iter().map(row),
        )
        .trim_end(),
    ))
}

/// Returns the platforms of an index, or a dash for a single image.
fn platforms(image: &ListedImage) -> String {
    match image.platforms.is_empty() {
        true => "-".to_owned(),
        false => image.platforms.join(","),
    }
}
