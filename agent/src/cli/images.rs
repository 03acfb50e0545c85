//! `darter images`: lists the images in the cluster with what an outage would do to each, and
//! releases kept ones.
//!
//! To *release* an image is to stop keeping it, so that the nodes unpin it.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::ensure;
use darter_common::readable::{ByteSize, abbreviated_list, sanitized, sanitized_json};
use darter_common::terminal::{print, print_to_stderr};
use darter_images::{ImageListing, ImageName, ListedImage, OutageAudience, OutageForecast};
use http::Method;
use serde_json::Value;

use super::preheat::parse_image_reference;
use super::query::{ListArgs, parse};
use super::words::{abbreviate, json_name, name_with_short_digest, table};

/// The advice that is printed if there are no images.
const NO_IMAGES: &str = "No node has pulled an image through its agent. `darter status` says \
     whether the container runtime uses the agent, and `darter tasks` lists all layers.";

/// The legend for [`OutageAudience::KnownCredentials`].
const NEEDS_PULL_SECRET: &str = "a new node can start the image only with a pull secret that was \
     used to pull it before. If each node gets a password of its own instead, set \
     credential_provider (credentialProvider in the chart). Setting when_registry_down to allow \
     would serve every client";

/// The legend for [`OutageAudience::NodeIdentity`].
const NEEDS_NODE_IDENTITY: &str = "a new node with credential_provider can start the image, \
    because the nodes' cloud role may read it";

/// The legend for an image that is available offline to some client, although no single node has
/// the whole image.
const SPREAD_OVER_NODES: &str = "no single node has all of it, but nodes and seeds have its \
     layers between them";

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
    let listing_json = agent.get("/api/v1/images").await?;
    let ImageListing {
        images,
        silent: unanswered_members,
        agent_image,
    } = parse(&listing_json)?;
    if let Some(image) = &args.release {
        let name = parse_image_reference(image)?.full_name();
        let may_have_keepers = images
            .iter()
            .any(|image| image.name == name && may_be_kept(image));
        ensure!(
            // A member that has not answered may keep the image.
            may_have_keepers || !unanswered_members.is_empty(),
            "no node keeps {name}; `darter images` lists the kept images"
        );
        let (status, _) = agent
            .request_json(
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
        return Ok(print(&sanitized_json(&listing_json)));
    }
    if !unanswered_members.is_empty() {
        print_to_stderr(&format!(
            "these members did not answer: {}",
            abbreviated_list(unanswered_members)
        ));
    }
    Ok(print(&table_with_legend(&images, agent_image.as_ref())))
}

/// Returns whether any node may keep the image. If the nodes have several platforms of it, `kept`
/// counts only the nodes that keep the least-kept platform, so 0 does not rule out the others.
fn may_be_kept(image: &ListedImage) -> bool {
    image.kept > 0 || image.platforms.len() > 1
}

/// Returns the table of images, followed by its legend. If the agent's own image is known, a
/// warning about it comes last.
fn table_with_legend(images: &[ListedImage], agent_image: Option<&ImageName>) -> String {
    let row = |image: &ListedImage| {
        [
            name_with_short_digest(&image.name.to_string()),
            sanitized(abbreviate(&image.digest)).into_owned(),
            ByteSize(image.bytes).to_string(),
            sanitized(&platforms(image)).into_owned(),
            image.nodes.to_string(),
            image.kept.to_string(),
            sanitized(&outage_cell(&image.outage)).into_owned(),
        ]
    };
    let headings = [
        "IMAGE",
        "DIGEST",
        "SIZE",
        "PLATFORMS",
        "NODES",
        "KEPT ON",
        "IN AN OUTAGE",
    ];
    let mut lines = vec![table(headings, images.iter().map(row))];
    if images.is_empty() {
        lines.push(NO_IMAGES.to_owned());
    }
    lines.extend(legend(images));
    lines.extend(agent_image.map(agent_image_warning));
    lines.join("\n").trim_end().to_owned()
}

/// Returns an image's cell in the column "IN AN OUTAGE". It names the *audience*: the clients that
/// could start the image on a new node. A forecast has one audience for pulls `by_digest`, and one
/// for pulls `by_name`. The cell shows the former, and says so if the two differ. If the image is
/// not available offline under its name, the reason (the forecast's `gap`) follows in brackets.
fn outage_cell(forecast: &OutageForecast) -> String {
    let mut text = json_name(forecast.by_digest);
    if forecast.by_name != forecast.by_digest {
        text += " by digest";
    }
    // On these platforms of a multi-platform image, the audience is smaller than `by_digest`.
    if !forecast.except_platforms.is_empty() {
        text += &format!(" except on {}", forecast.except_platforms.join(","));
    }
    if let Some(gap) = forecast.gap {
        text += &format!(" ({})", json_name(gap));
    }
    text
}

/// Returns a legend that explains the less obvious terms in the column "IN AN OUTAGE", and also a
/// count of 0 in "NODES".
fn legend(images: &[ListedImage]) -> Vec<String> {
    let mut by_term = BTreeMap::new();
    for ListedImage { outage, nodes, .. } in images {
        let gap_term = outage.gap.map(json_name);
        let gap_explanation = outage.message.as_deref();
        by_term.extend(gap_term.zip(gap_explanation));
        let explanation = match outage.by_digest {
            OutageAudience::KnownCredentials => Some(NEEDS_PULL_SECRET),
            OutageAudience::NodeIdentity => Some(NEEDS_NODE_IDENTITY),
            OutageAudience::Nobody | OutageAudience::Unknown | OutageAudience::Anybody => None,
        };
        by_term.extend(explanation.map(|text| (json_name(outage.by_digest), text)));
        // Audiences are ordered from the fewest clients to the most. Above `Unknown`, some client
        // would get the image.
        if *nodes == 0 && outage.by_digest > OutageAudience::Unknown {
            by_term.insert("0 nodes".to_owned(), SPREAD_OVER_NODES);
        }
        if !outage.except_platforms.is_empty() {
            let explanation = "`darter preheat --platform all IMAGE` also makes the platforms after \
                 \"except on\" available offline";
            by_term.insert("except".to_owned(), explanation);
        }
    }
    by_term
        .iter()
        .map(|(term, explanation)| format!("{term}: {}.", sanitized(explanation)))
        .collect()
}

/// Returns the line of `darter status --cluster` that says how many images a new node could start
/// in an outage, or `None` without images.
pub(super) fn available_offline_summary(images: &[ListedImage]) -> Option<String> {
    if images.is_empty() {
        return None;
    }
    let count = |is_counted: fn(&OutageForecast) -> bool| {
        let counted = images.iter().filter(|image| is_counted(&image.outage));
        counted.count()
    };
    // A new node would start these images without a pull secret: their audience is `NodeIdentity`
    // or `Anybody`.
    let without_secret = count(|outage| outage.by_name >= OutageAudience::NodeIdentity);
    // An image with the audience `KnownCredentials` does not count if it has a `gap`. The image has
    // a `gap`, for example, if it was pulled only with a cloud's short-lived password, which a new
    // node would not have.
    let with_secret =
        count(|outage| outage.by_name == OutageAudience::KnownCredentials && outage.gap.is_none());
    let mut text = format!(
        "In a registry outage, a new node would start {without_secret} of {} images",
        images.len()
    );
    if with_secret > 0 {
        text +=
            &format!(". Pods with a pull secret that was used before would get {with_secret} more");
    }
    if without_secret + with_secret < images.len() {
        text += ". `darter images` says why the others would not start, and which setting helps";
    }
    Some(text + ".")
}

/// Returns the warning that new nodes need a registry for the agent's own image.
fn agent_image_warning(agent_image: &ImageName) -> String {
    format!(
        "New nodes depend on {} for the agent's own image, {agent_image}. While that registry is \
         down, they get no image from their peers. Put the agent's image into their machine image: \
         see \"Joining during an outage\" in deploy/chart/README.md.",
        agent_image.registry()
    )
}

/// For a multi-platform image, returns those of its platforms that the nodes have. Returns a dash
/// for any other image.
fn platforms(image: &ListedImage) -> String {
    if image.platforms.is_empty() {
        "-".to_owned()
    } else {
        image.platforms.join(",")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::snapshot;

    #[test]
    fn a_platform_that_no_node_keeps_does_not_prevent_a_release() {
        for (kept, platforms, expected) in [
            (0, json!(["linux/amd64", "linux/arm64"]), true),
            (0, json!(["linux/amd64"]), false),
            (0, json!([]), false),
            (1, json!([]), true),
        ] {
            let image = json!({
                "name": "registry.example.org/app:1", "digest": "sha256:0a", "bytes": 1,
                "nodes": 2, "kept": kept, "platforms": platforms,
            });
            assert_eq!(may_be_kept(&parse(&image).unwrap()), expected, "{image}");
        }
    }

    #[test]
    fn the_legend_explains_who_could_start_an_image() {
        // In JSON, the audience `KnownCredentials` is called "login".
        let image = |name: &str, digest: &str, mib: u64, audience: &str| {
            json!({
                "name": name, "digest": digest, "bytes": mib << 20, "nodes": 3, "kept": 0,
                "outage": {"by_name": audience, "by_digest": audience, "except_platforms": []},
            })
        };
        let images: Vec<ListedImage> = parse(&json!([
            image(
                "docker.io/library/nginx:1.27",
                "sha256:0a399eb16751",
                68,
                "anybody"
            ),
            image(
                "registry.example.org/team/app:1.2",
                "sha256:7c4f1d92be03",
                120,
                "login"
            ),
        ]))
        .unwrap();
        let agent_image = None;
        snapshot::assert_matches("images", &table_with_legend(&images, agent_image));
    }
}
