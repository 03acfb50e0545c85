//! `/oapi/v1/jobs`, darter's implementation of the preheat API of Dragonfly 2, another peer-to-peer
//! distributor. That API calls a preheat a *job*. The Harbor registry uses it from Harbor 2.12 on.
//! Older versions of Harbor use the Dragonfly v1 API, which `admin::preheats` implements.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::{any, get, post};
use darter_placement::preheat::{self, PreheatPhase, PreheatStartOutcome, PreheatStatus, Preheats};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::preheats::{JsonBody, error_response};
use super::response::json;

/// The path at which Harbor checks that the agent is up.
pub(super) const HARBOR_HEALTH_PATH: &str = "/healthy";

pub(super) const JOBS_PATH: &str = "/oapi/v1/jobs";

/// How many leading hex digits of a preheat's ID form its job number, which is the job's `id` in
/// this API. 13 digits are 52 bits, which every JSON parser can represent exactly.
const JOB_NUMBER_HEX_DIGITS: usize = 13;

/// A job request. Other Dragonfly fields, such as timeouts and clusters, are ignored.
#[derive(Deserialize)]
struct JobRequest {
    #[serde(rename = "type")]
    kind: String,
    args: JobArgs,
}

#[derive(Deserialize)]
struct JobArgs {
    #[serde(rename = "type")]
    kind: preheat::PreheatKind,
    url: String,
    /// Dragonfly's label that tells files with the same URL apart. It is not an image's tag.
    #[serde(default)]
    tag: Option<String>,
    /// The query parameters to ignore when identifying a file, separated by `&`.
    #[serde(default)]
    filtered_query_params: Option<String>,
    /// The headers to send to the upstream.
    #[serde(default)]
    headers: Option<std::collections::BTreeMap<String, Value>>,
    #[serde(default)]
    platform: Option<String>,
    /// The nodes to preheat: all of them if the value is `all_peers`, and otherwise only this one.
    #[serde(default)]
    scope: Option<String>,
    /// Whether the nodes also unpack the image. Harbor does not send this field, and the
    /// repository's `unpack` setting then applies.
    #[serde(default)]
    unpack: Option<bool>,
}

/// The state of a preheat, in the form of a Dragonfly job.
#[derive(Serialize)]
struct JobReply<'a> {
    id: u64,
    created_at: &'a str,
    updated_at: &'a str,
    #[serde(rename = "type")]
    kind: &'static str,
    state: &'static str,
    result: JobResult<'a>,
}

#[derive(Serialize)]
struct JobResult<'a> {
    /// Empty unless the job has failed.
    job_states: Vec<JobFailure<'a>>,
}

#[derive(Serialize)]
struct JobFailure<'a> {
    state: &'static str,
    error: &'a str,
    /// A field of Dragonfly's format, for which darter has no content. It serialises as `[]`.
    results: [(); 0],
}

impl From<JobArgs> for preheat::PreheatRequest {
    fn from(args: JobArgs) -> Self {
        let non_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
        Self {
            unpack: args.unpack,
            filter: non_empty(args.filtered_query_params),
            identifier: non_empty(args.tag),
            headers: args.headers.unwrap_or_default(),
            platform: non_empty(args.platform),
            nodes: args
                .scope
                .filter(|scope| scope == "all_peers")
                .map(|_| "all".to_owned()),
            ..Self::new(args.kind, args.url)
        }
    }
}

pub(super) fn routes() -> Router<Arc<Preheats>> {
    let usage = async || {
        error_response(
            StatusCode::METHOD_NOT_ALLOWED,
            "POST /oapi/v1/jobs, GET /oapi/v1/jobs/ID",
        )
    };
    Router::new()
        .route(HARBOR_HEALTH_PATH, any(async || json(&"OK")))
        .route(JOBS_PATH, post(start))
        .route("/oapi/v1/jobs/", post(start))
        .route("/oapi/v1/jobs/{*number}", get(status))
        .method_not_allowed_fallback(usage)
}

async fn start(
    State(preheats): State<Arc<Preheats>>,
    JsonBody(job): JsonBody<JobRequest>,
) -> Response {
    if job.kind != "preheat" {
        return error_response(
            StatusCode::UNPROCESSABLE_ENTITY,
            "the only supported job type is preheat",
        );
    }
    match preheats.start(job.args.into()) {
        // `RecentlySucceeded` means that the same preheat has succeeded within
        // `preheat::SUCCESS_TTL`, so no new one has started.
        Ok(PreheatStartOutcome::Started(id) | PreheatStartOutcome::RecentlySucceeded(id)) => {
            match preheats.status_of(&id) {
                Some(status) => json(&job_reply(&status)),
                // Meanwhile the preheat has been cancelled, or forgotten because only
                // `preheat::HISTORY_MAX` preheats are remembered.
                None => error_response(
                    StatusCode::NOT_FOUND,
                    "the job was dropped immediately; try again",
                ),
            }
        }
        Err(refusal) => error_response(refusal.status(), &refusal.to_string()),
    }
}

async fn status(State(preheats): State<Arc<Preheats>>, Path(number): Path<String>) -> Response {
    let preheat_id = number.parse().ok().and_then(|number: u64| {
        let id_prefix = format!("{number:0JOB_NUMBER_HEX_DIGITS$x}");
        preheats.find_full_id(&id_prefix)
    });
    match preheat_id.and_then(|id| preheats.status_of(&id)) {
        Some(status) => json(&job_reply(&status)),
        None => error_response(StatusCode::NOT_FOUND, "there is no such job"),
    }
}

fn job_reply(status: &PreheatStatus) -> JobReply<'_> {
    let phase = &status.status;
    let state = match phase {
        PreheatPhase::Running => "PENDING",
        PreheatPhase::Success => "SUCCESS",
        PreheatPhase::Failed => "FAILURE",
    };
    let failure = (*phase == PreheatPhase::Failed).then_some(JobFailure {
        state,
        error: &status.error_msg,
        results: [],
    });
    JobReply {
        id: u64::from_str_radix(&status.id[..JOB_NUMBER_HEX_DIGITS], 16).unwrap_or_default(),
        created_at: &status.start_time,
        updated_at: status.finish_time.as_ref().unwrap_or(&status.start_time),
        kind: "preheat",
        state,
        result: JobResult {
            job_states: failure.into_iter().collect(),
        },
    }
}
