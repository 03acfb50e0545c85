//! The clients of a pull. The pull fetches with their URLs and credentials.
//!
//! An upstream may fail for one user or repository and serve the next. A pull therefore keeps to
//! one client until a request fails, and then turns to the client that has been ready for longest.
//! A client becomes *ready* when it arrives. After a failure, it becomes ready anew at once, or at
//! the end of its *pause*. A pause is a backoff that the upstream has asked for. The home also
//! announces a pause while a member waits for the upstream to begin a response, so that the other
//! members do not request the same blob meanwhile.
//!
//! A *probe* is an extra request with a client's URL and credentials. It tests whether the upstream
//! responds to that client while one of the pull's requests gets no response.

use std::cmp::Reverse;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant, SystemTime};

use darter_common::registry::RegistryPath;
use darter_common::url::{redact, redact_except_path, shown_path};
use darter_swarm::times;
use darter_tracker::UpstreamKey;
use darter_upstream::authorization_header;
use darter_upstream::{CredentialHash, FileVersion, UpstreamRequest};

/// The limit on the clients whose URL and headers are kept. At the limit, a new client replaces a
/// client whose request has failed. If there is none, it replaces a client with the same
/// `pause_key`, or else a client with the most common host and path. Among several candidates, the
/// last in the queue is replaced.
const CLIENTS_MAX: usize = 16;

/// If credentials expire within this time, the next request may be the last that succeeds, and
/// should fetch as much as possible. A typical run takes less time.
const EXPIRY_MARGIN: Duration = Duration::from_secs(20);

/// A response that takes at least this long to begin counts as slow. A registry that is merely busy
/// takes only a few seconds.
const SLOW_RESPONSE_DELAY: Duration = Duration::from_secs(10);

/// While the upstream does not respond to a request of the pull, the client may repeat its own
/// request to this agent. That causes a probe only if the pull's request has by then been
/// unanswered for longer than this.
const UNANSWERED_TIME_BEFORE_PROBE: Duration = times::BACKOFF;

/// A client of a pull.
#[derive(Clone, Debug)]
pub(crate) struct PullClient {
    /// The client's URL and headers.
    pub(super) request: UpstreamRequest,
    /// An opaque hash of the URL and the user, which is sent to the home. When an upstream
    /// rate-limits one member, the home pauses the clients with the same key on all members.
    pub(super) pause_key: UpstreamKey,
    credential_hash: CredentialHash,
}

impl PullClient {
    pub(super) fn new(request: UpstreamRequest) -> Self {
        let credential_hash = request.credential_hash();
        Self {
            pause_key: pause_key(&request, credential_hash),
            credential_hash,
            request,
        }
    }

    /// Returns a hash that identifies only the client's upstream. The pulls with the same hash
    /// share a limit on their runs.
    pub(super) fn server_key(&self) -> UpstreamKey {
        UpstreamKey::of(authority(&self.request))
    }

    /// Returns a hash that identifies the client's upstream and user. If the upstream rate-limits
    /// only that user, the pulls with this hash get a limit of their own. Without a readable user
    /// name, the hash depends on the credentials, so it must not leave this node.
    pub(super) fn account_key(&self) -> UpstreamKey {
        let user =
            authorization_header::user_name(&self.request.headers).ok_or(self.credential_hash);
        let UpstreamKey(server) = self.server_key();
        UpstreamKey(BuildHasherDefault::<DefaultHasher>::new().hash_one((server, user)))
    }

    /// Returns whether the upstream sees the same URL and credentials from both clients.
    pub(super) fn has_same_url_and_credentials(&self, other: &Self) -> bool {
        self.credential_hash == other.credential_hash && self.request.url == other.request.url
    }
}

/// Returns a short and a full name to show to the operator: the repository without and with its
/// registry. A file has one name for both.
pub(super) fn short_and_full_name(request: &UpstreamRequest) -> [String; 2] {
    match RegistryPath::parse(request.url.path()) {
        // Only a file has a `version`, and its path may look like a registry's.
        Some(path) if request.version.is_none() && !path.name.is_empty() => {
            let name = path.display_repository(authority(request));
            let (_registry, short) = name.split_once('/').unwrap_or_default();
            [short.to_owned(), name]
        }
        _ => [
            redacted_host_and_path(request),
            redacted_host_and_path(request),
        ],
    }
}

/// Returns the authority of the request's URL.
pub(super) fn authority(request: &UpstreamRequest) -> &str {
    request
        .url
        .authority()
        .map_or("", |authority| authority.as_str())
}

/// Returns the host and path of the request's URL, without secrets. For a file, that is its
/// readable name.
pub(super) fn redacted_host_and_path(request: &UpstreamRequest) -> String {
    let host = request.url.host().unwrap_or_default();
    let name = format!("{host}{}", request.url.path());
    // Only a request to an S3 store is verbatim.
    if request.verbatim.is_some() || request.is_listed_object {
        redact_except_path(name)
    } else {
        redact(name)
    }
}

/// Returns the [`PullClient::pause_key`] of a URL and its user. No secret goes into it, because a
/// member could test guesses against the hash. A URL with a query, or a user without a readable
/// name, thus gets a random key, which no other client shares.
fn pause_key(request: &UpstreamRequest, credential_hash: CredentialHash) -> UpstreamKey {
    let url = &request.url;
    let user = if url.query().is_some() {
        None
    } else if credential_hash == CredentialHash::anonymous() {
        Some(String::new())
    } else {
        authorization_header::user_name(&request.headers).map(|name| format!("{name}@"))
    };
    let path = shown_path(url.path());
    match user.zip(url.authority()) {
        Some((user, host)) => UpstreamKey::of(&format!("{user}{host}{path}")),
        None => UpstreamKey(rand::random()),
    }
}

/// A client, and how its upstream has treated it.
struct QueuedClient {
    client: PullClient,
    /// The time of its arrival or its last failure, or the end of its pause.
    ready_at: Instant,
    has_failed: bool,
    /// Whether a probe for this client is under way.
    is_being_probed: bool,
    /// The time at which the client last repeated its request to this agent. The pull also sets
    /// this, to cause a probe, if it has neighbours and one of its runs has got no response for
    /// 15 s. Sending a probe for the client clears this field.
    asked_again_at: Option<Instant>,
}

/// The clients of a pull.
#[derive(Default)]
pub(super) struct PullClients {
    /// The clients that the upstream has not rejected, ordered by `ready_at`.
    queue: Vec<QueuedClient>,
    /// Whether the upstream has rejected a client.
    has_refusal: bool,
    /// How many of the latest responses in a row were slow to begin.
    consecutive_slow_responses: u32,
    /// When a request fails and the pull does not turn to another client, this is set to the
    /// [`PullClient::pause_key`] of that request's client. When this node reports a pause to the
    /// home, it names this key. The exception is a pause for a run that still waits for its
    /// response, which names the key of that run's client.
    pub(super) last_paused_key: UpstreamKey,
}

impl PullClients {
    /// Adds a client. Returns whether the client is new to the pull and is now first in the queue.
    pub(super) fn add(&mut self, client: PullClient, now: Instant) -> bool {
        if self.record_repeated_request(&client, now) {
            return false;
        }
        if self.queue.len() >= CLIENTS_MAX {
            self.queue.remove(self.index_to_replace(&client));
        }
        let index = self.queue.partition_point(|queued| queued.ready_at <= now);
        let queued = QueuedClient {
            client,
            ready_at: now,
            has_failed: false,
            is_being_probed: false,
            asked_again_at: None,
        };
        self.queue.insert(index, queued);
        index == 0
    }

    /// Returns the index of the client that makes room for `new`, by the rule at [`CLIENTS_MAX`].
    /// That is never the first client, which the pull is using.
    fn index_to_replace(&self, new: &PullClient) -> usize {
        let newest_first = || self.queue.iter().enumerate().skip(1).rev();
        let count_with_same_url = |queued: &QueuedClient| {
            let host_and_path = redacted_host_and_path(&queued.client.request);
            let all = self.queue.iter().map(|queued| &queued.client).chain([new]);
            all.filter(|client| redacted_host_and_path(&client.request) == host_and_path)
                .count()
        };
        let replaced = newest_first()
            .find(|(_, queued)| queued.has_failed)
            .or_else(|| newest_first().find(|(_, queued)| queued.client.pause_key == new.pause_key))
            .or_else(|| {
                newest_first().min_by_key(|(_, queued)| Reverse(count_with_same_url(queued)))
            });
        replaced.map_or(CLIENTS_MAX - 1, |(index, _)| index)
    }

    /// Records another request of a client. Returns `false` if the client is not known.
    pub(super) fn record_repeated_request(&mut self, client: &PullClient, now: Instant) -> bool {
        let Some(index) = self.position(client) else {
            return false;
        };
        self.queue[index].asked_again_at = Some(now);
        true
    }

    fn position(&self, client: &PullClient) -> Option<usize> {
        self.queue
            .iter()
            .position(|queued| queued.client.has_same_url_and_credentials(client))
    }

    /// Returns whether the pull has no client, and has lost none to a refusal.
    pub(super) fn is_empty_without_refusal(&self) -> bool {
        self.queue.is_empty() && !self.has_refusal
    }

    /// Returns the client for the next request.
    pub(super) fn next_client(&self) -> Option<&PullClient> {
        self.queue.first().map(|queued| &queued.client)
    }

    /// Returns whether the next request is made for a client that has not failed.
    pub(super) fn is_next_client_without_failure(&self) -> bool {
        self.queue.first().is_some_and(|queued| !queued.has_failed)
    }

    /// Returns whether the next request is made for another client than this one.
    pub(super) fn is_next_client_other_than(&self, client: &PullClient) -> bool {
        self.next_client()
            .is_some_and(|next| !next.has_same_url_and_credentials(client))
    }

    /// Records a failed request. The client becomes ready again at `ready_at`, unless it has a
    /// pause that ends later. It queues behind the clients that are ready by then.
    pub(super) fn record_failure(&mut self, client: &PullClient, ready_at: Instant) {
        if let Some(index) = self.position(client) {
            let mut queued = self.queue.remove(index);
            let ready_at = ready_at.max(queued.ready_at);
            queued.ready_at = ready_at;
            queued.has_failed = true;
            queued.is_being_probed = false;
            let index = self
                .queue
                .partition_point(|other| other.ready_at <= ready_at);
            self.queue.insert(index, queued);
        }
    }

    /// Records a pause that the home has announced for the clients with this
    /// [`PullClient::pause_key`].
    pub(super) fn pause(&mut self, key: UpstreamKey, until: Instant) {
        for queued in self
            .queue
            .iter_mut()
            .filter(|queued| queued.client.pause_key == key)
        {
            queued.ready_at = queued.ready_at.max(until);
        }
        self.queue.sort_by_key(|queued| queued.ready_at);
    }

    /// Returns the clients to probe, because the upstream has not responded to the request that was
    /// sent for `waiting_client` at `sent_at`. A client is returned again only after its probe has
    /// ended.
    ///
    /// `waiting_client` itself is probed once each time that it repeats its request to this agent.
    /// Without the agent, the repeated request would have reached the upstream.
    pub(super) fn start_probes(
        &mut self,
        waiting_client: &PullClient,
        sent_at: Instant,
        now: Instant,
    ) -> Vec<PullClient> {
        let mut probed = Vec::new();
        for queued in &mut self.queue {
            let is_due = if queued.client.has_same_url_and_credentials(waiting_client) {
                // While this client's request gets no response, the home keeps pausing the client,
                // which postpones its `ready_at`. The probe therefore ignores `ready_at`.
                queued.asked_again_at > Some(sent_at + UNANSWERED_TIME_BEFORE_PROBE)
            } else {
                queued.ready_at <= now
            };
            if is_due && !queued.is_being_probed {
                queued.is_being_probed = true;
                queued.asked_again_at = None;
                probed.push(queued.client.clone());
            }
        }
        probed
    }

    /// Moves a client to the front of the queue, because the upstream has answered its probe.
    pub(super) fn record_probe_response(&mut self, client: &PullClient) {
        if let Some(index) = self.position(client) {
            let ready_at = self.queue[0].ready_at;
            self.queue[..=index].rotate_right(1);
            // The client takes the `ready_at` of the client that was first, so the queue stays
            // ordered.
            self.queue[0].ready_at = ready_at;
            self.queue[0].is_being_probed = false;
        }
    }

    /// Removes a client whose responses the pull cannot use, for example because its upstream
    /// ignores ranges.
    pub(super) fn remove(&mut self, client: &PullClient) {
        self.queue
            .retain(|queued| !queued.client.has_same_url_and_credentials(client));
    }

    /// Records that the upstream has rejected this client.
    pub(super) fn record_refusal(&mut self, client: &PullClient) {
        self.has_refusal = true;
        self.remove(client);
    }

    /// Records how long a response took to begin.
    pub(super) fn record_response_latency(&mut self, delay: Duration) {
        self.consecutive_slow_responses = if delay < SLOW_RESPONSE_DELAY {
            0
        } else {
            self.consecutive_slow_responses + 1
        };
    }

    /// Returns a URL and headers that are expected to keep working. A pull needs them to continue
    /// in parts when the disk is too slow, because each part is requested only later. Returns
    /// `None` if any client's token states an expiry and cannot be refreshed, if any request is
    /// itself for a part of a file, or if [`Self::prefers_single_request`] is true.
    pub(super) fn long_lived_request(&self, now: SystemTime) -> Option<&UpstreamRequest> {
        for queued in &self.queue {
            let request = &queued.client.request;
            let expires = request.auth.delegation_for_token_refresh().is_none()
                && authorization_header::token_expires_in(&request.headers, now).is_some();
            if expires || request.part.is_some() {
                return None;
            }
        }
        if self.prefers_single_request(now) {
            return None;
        }
        Some(&self.next_client()?.request)
    }

    /// Returns whether the next request may be the last that succeeds, so that it should fetch all
    /// that is missing. Credentials expire, and a file can be replaced at any time. Neither affects
    /// a response that has already begun. This also returns `true` if the last two responses each
    /// took at least `SLOW_RESPONSE_DELAY` to begin, because a single request is then best too.
    pub(super) fn prefers_single_request(&self, now: SystemTime) -> bool {
        let may_be_last = |request: &UpstreamRequest| {
            // A registry's token that states no expiry may expire at any time. That does not matter
            // if the agent can refresh the token.
            let may_expire_any_time = authorization_header::bearer_token(&request.headers)
                .is_some()
                && request.auth.delegation_for_token_refresh().is_none()
                && RegistryPath::parse(request.url.path()).is_some();
            let expires_in = authorization_header::token_expires_in(&request.headers, now);
            is_replaceable(request)
                || expires_in.map_or(may_expire_any_time, |remaining| remaining < EXPIRY_MARGIN)
        };
        // A refusal suggests that a client's credentials have expired. The other clients'
        // credentials are then expected to expire soon too.
        self.has_refusal
            || self.consecutive_slow_responses > 1
            || self
                .next_client()
                .is_some_and(|next| may_be_last(&next.request))
    }

    /// Returns whether the pull may start *tail runs*. A file that can be replaced is fetched with
    /// one response, and a tail run speeds that up with a further request for the file's last
    /// pieces. A request whose headers are signed (`verbatim`) gets no tail runs. Its response may
    /// have a checksum header, which is verified only if that response is read to its end. No tail
    /// run starts either if the latest response took at least `SLOW_RESPONSE_DELAY` to begin.
    pub(super) fn may_fetch_tails(&self) -> bool {
        let allows_tail_runs =
            |request: &UpstreamRequest| is_replaceable(request) && request.verbatim.is_none();
        self.consecutive_slow_responses == 0
            && self
                .next_client()
                .is_some_and(|next| allows_tail_runs(&next.request))
    }
}

/// Returns whether the request is for a whole file that the upstream may replace. Content that is
/// named by its digest has no `version`, and a `FileVersion::ImmutableUrl` never changes.
fn is_replaceable(request: &UpstreamRequest) -> bool {
    let may_change = matches!(
        request.version,
        Some(FileVersion::ETag(_) | FileVersion::LastModified(_))
    );
    may_change && request.part.is_none()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use http::header::AUTHORIZATION;
    use http::{HeaderMap, HeaderValue};

    use super::*;

    fn upstream_request(host: &str) -> UpstreamRequest {
        let url = format!("https://{host}/v2/a/blobs/b").parse().unwrap();
        UpstreamRequest::new(url, HeaderMap::new())
    }

    /// Returns an anonymous client. The tests tell their clients apart by the `host` in the URL.
    fn pull_client(host: &str) -> PullClient {
        PullClient::new(upstream_request(host))
    }

    fn next_host(clients: &PullClients) -> &str {
        clients.next_client().unwrap().request.url.host().unwrap()
    }

    #[test]
    fn a_failed_or_paused_client_queues_behind_those_that_are_ready_earlier() {
        let mut clients = PullClients::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!(clients.add(pull_client("alice"), at(0)));
        assert!(!clients.add(pull_client("bob"), at(1)));
        clients.record_failure(&pull_client("alice"), at(2));
        assert_eq!(next_host(&clients), "bob");
        clients.record_failure(&pull_client("bob"), at(300));
        clients.record_failure(&pull_client("alice"), at(4));
        assert!(!clients.add(pull_client("bob"), at(5)));
        assert_eq!(next_host(&clients), "alice");
        clients.pause(pull_client("alice").pause_key, at(20));
        assert!(clients.add(pull_client("carol"), at(6)));
        clients.record_refusal(&pull_client("carol"));
        assert_eq!(next_host(&clients), "alice");
        assert!(
            clients.prefers_single_request(SystemTime::now()),
            "after one refusal, the other credentials are expected to expire too"
        );
    }

    #[test]
    fn many_clients_with_opaque_tokens_do_not_push_out_the_client_of_another_url() {
        let mut clients = PullClients::default();
        let now = Instant::now();
        for number in 0..2 * CLIENTS_MAX {
            if number == CLIENTS_MAX {
                clients.add(pull_client("alice"), now);
            }
            let mut request = upstream_request("bob");
            request.headers.insert(AUTHORIZATION, number.into());
            clients.add(PullClient::new(request), now);
        }
        assert!(clients.position(&pull_client("alice")).is_some());
    }

    #[test]
    fn clients_beyond_the_limit_do_not_push_out_the_earliest_ones() {
        let mut clients = PullClients::default();
        let now = Instant::now();
        for n in 0..3 * CLIENTS_MAX {
            clients.add(pull_client(&format!("r{n}")), now);
        }
        assert_eq!(
            (clients.queue.len(), next_host(&clients)),
            (CLIENTS_MAX, "r0")
        );
        let probed = clients.start_probes(&pull_client("r0"), now, now);
        assert_eq!(probed.len(), CLIENTS_MAX - 1);
        assert!(
            clients
                .start_probes(&pull_client("r0"), now, now)
                .is_empty()
        );
        clients.record_probe_response(&pull_client("r5"));
        assert_eq!(next_host(&clients), "r5");
    }

    #[test]
    fn a_pause_key_depends_on_the_url_and_the_user_but_on_no_secret() {
        let pause_key_of = |host, authorization: &str| {
            let headers = HeaderMap::from_iter([(AUTHORIZATION, authorization.parse().unwrap())]);
            let upstream_request = UpstreamRequest {
                headers,
                ..upstream_request(host)
            };
            PullClient::new(upstream_request).pause_key
        };
        // These encode the user names and passwords `a:1`, `a:2` and `b:1`.
        let [one, other_password, other_user] = ["Basic YTox", "Basic YToy", "Basic Yjox"];
        assert_eq!(pause_key_of("r", one), pause_key_of("r", other_password));
        assert_ne!(pause_key_of("r", one), pause_key_of("r", other_user));
        assert_ne!(pause_key_of("r", one), pause_key_of("s", one));
        assert_ne!(pause_key_of("r", one), pull_client("r").pause_key);
        assert_eq!(pull_client("r").pause_key, pull_client("r").pause_key);
        assert_ne!(
            pause_key_of("r", "Bearer opaque"),
            pause_key_of("r", "Bearer opaque")
        );
    }

    #[test]
    fn a_pull_is_named_by_its_repository_or_file_without_secrets() {
        let mut pull_client = pull_client("r");
        for path in [
            "/v2/library/app/manifests/1",
            "/v2/library/app/blobs/sha256:1",
        ] {
            pull_client.request.url = format!("https://r{path}").parse().unwrap();
            assert_eq!(
                short_and_full_name(&pull_client.request),
                ["library/app", "r/library/app"]
            );
        }
        // This registry has a path prefix, so the short name is a path. The prefix may be a token.
        pull_client.request.url = "https://r/t/s3cret/v2/t/app/manifests/1".parse().unwrap();
        assert_eq!(
            short_and_full_name(&pull_client.request)[0],
            "/...1003/v2/t/app"
        );
        pull_client.request.url = "https://models.example/v2/a%20b/weights?signature=s3cret"
            .parse()
            .unwrap();
        pull_client.request.version = Some(FileVersion::ETag(HeaderValue::from_static("\"1\"")));
        assert_eq!(
            short_and_full_name(&pull_client.request),
            ["models.example/...7b7e/weights"; 2]
        );
    }
}
