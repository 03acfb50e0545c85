//! The quirks of client programs, by their `User-Agent`. No other file interprets that header.
//!
//! Any client can send any `User-Agent`. So a quirk may tune speed or select a variant of a
//! protocol, but never grants access.
//!
//! Each link in this file shows the behaviour in a program's source code, in its documentation or
//! in a pull request. Unless a comment gives a range of versions, the quirk is assumed for all
//! versions of the program.

use http::HeaderMap;
use http::header::USER_AGENT;

use self::Quirk::*;
use crate::runtime::Runtime;

/// A behaviour of a client program that the agent works around or relies on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quirk {
    /// If a file changes between two range requests, this client does not silently join bytes of
    /// both versions. Either it verifies what it downloads, or it seeks in the file and stores
    /// nothing.
    NeverMixesFileVersions,
    /// The client resumes a download with a closed range (`bytes=A-B`). Other clients use such a
    /// range only to read some bytes of a file, such as its table of contents.
    ResumesWithClosedRange,
    /// The client follows a redirect by default, and resumes an interrupted download at the
    /// redirect's target.
    ResumesAtRedirectTarget,
    /// The user may run the client again to resume a download. It then requests the original URL,
    /// whose content may have changed.
    ResumesInLaterProcess,
    /// The client sends `no-cache` with ordinary downloads. Its `no-cache` is therefore no sign
    /// that it has found the cached file damaged. The client verifies checksums of its own.
    SendsNoCacheRoutinely,
    /// The client is a runtime, which stores the layers that it pulls.
    StoresLayers,
    /// The client does not request layers in the order of their manifest.
    ShufflesLayers,
    /// The client begins the pull of an image with a HEAD for the manifest. That HEAD accepts more
    /// media types than the HEAD that the client sends before a push, so the two can be told apart.
    ResolvesByHead,
    /// The client tries the hosts of its `hosts.toml` in order, so the agent can be both the first
    /// and the last of them.
    TriesHostsInOrder,
    /// The client has no timeout for a response, so it never leaves a host that hangs.
    WaitsForEver,
    /// The client never changes a registry based on what it has read there, so an outdated digest
    /// for a tag destroys nothing.
    NeverDeletesOrRetags,
    /// The client may delete or retag the digest that a tag resolves to. With an outdated digest,
    /// it would change the wrong image.
    MayDeleteOrRetag,
    /// The client sends a registry's credentials to none of that registry's mirrors.
    SendsNoCredentialsToMirrors,
    /// The client uses a mirror only for Docker Hub, so a request without `?ns=` is for Docker Hub.
    ImpliesDockerHub,
    /// The client treats its mirror as a replacement for Docker Hub. So even a request that names
    /// Docker Hub in `?ns=` goes to the registry in the setting `registry_mirror.remote`, if the
    /// operator has set it. A pull-through cache for Docker Hub takes precedence.
    TreatsMirrorAsDockerHub,
    /// The client needs a `Location` header in the response for each blob, and sends no credentials
    /// to that URL.
    NeedsLocationForBlobs,
    /// The client must fetch its tokens at the registry's realm, the URL of the token service that
    /// the registry's challenge names. The client cannot use the token service that the agent
    /// provides in the realm's place.
    NeedsRegistryRealm,
    /// The client has `NeedsRegistryRealm` when it uses the agent as its HTTP proxy, but not when
    /// it uses the agent as its mirror.
    NeedsRegistryRealmWhenProxied,
    /// The client does not trust the CAs in `certs.d`, its directory of TLS settings for
    /// registries, when it fetches tokens.
    IgnoresCertsDForTokens,
    /// The client sends a login only to the URL that it was given for, and reads `.netrc` only on
    /// request.
    IgnoresNetrc,
    /// The client speaks S3, whether or not it signs its requests.
    SpeaksS3,
    /// The client closes a connection on which less than one byte per second arrives. It accepts
    /// interim (1xx) responses and counts their bytes, so the agent can send those as *heartbeats*
    /// to keep the connection open.
    NeedsHeartbeats,
    /// The client gives up on a request once it has received no byte for 3 s.
    GivesUpAfter3Seconds,
    /// After an aborted response, the client downloads an S3 object of up to 8 MiB again from its
    /// start. If the client writes to a stream, it appends the whole retry to the bytes that it has
    /// written already.
    AppendsOnRetry,
    /// The client is the library huggingface_hub.
    HuggingFaceHub,
    /// The client drops its token after any redirect, even one to the same host.
    DropsTokenOnRedirect,
}

/// The prefix of each program's `User-Agent`, and its quirks. The first row that matches applies.
#[rustfmt::skip]
const PROGRAMS: [(&str, &[Quirk]); 26] = [
    // containerd 1.7 resolves a tag with a HEAD. Only some builds put a `v` before the version.
    // <https://github.com/containerd/containerd/blob/v1.7.27/remotes/docker/resolver.go>
    ("containerd/1.", &[
        NeverMixesFileVersions, StoresLayers, ResolvesByHead, NeverDeletesOrRetags,
        TriesHostsInOrder, WaitsForEver,
    ]),
    ("containerd/v1.", &[
        NeverMixesFileVersions, StoresLayers, ResolvesByHead, NeverDeletesOrRetags,
        TriesHostsInOrder, WaitsForEver,
    ]),
    // containerd 2 fetches its layers concurrently, and the requests arrive in any order.
    // <https://github.com/containerd/containerd/blob/v2.2.1/core/unpack/unpacker.go>
    ("containerd/", &[
        NeverMixesFileVersions, StoresLayers, ResolvesByHead, NeverDeletesOrRetags,
        TriesHostsInOrder, ShufflesLayers,
    ]),
    // Docker Engine 28 consults its mirrors only for Docker Hub.
    // <https://github.com/moby/moby/blob/v28.5.2/registry/service_v2.go>
    ("docker/", &[
        NeverMixesFileVersions, StoresLayers, ResolvesByHead, NeverDeletesOrRetags,
        ImpliesDockerHub, TreatsMirrorAsDockerHub,
    ]),
    // BuildKit 0.20 pulls with containerd's resolver, and gives that resolver the mirrors of
    // BuildKit's own configuration.
    // <https://github.com/moby/buildkit/blob/v0.20.0/util/resolver/resolver.go>
    ("buildkit/", &[NeverMixesFileVersions, ResolvesByHead, NeverDeletesOrRetags, TreatsMirrorAsDockerHub]),
    // The next five rows are the library containers/image and the programs that pull with it:
    // CRI-O, Podman, Buildah and skopeo. Version 5.34 of the library removes the credentials from a
    // request to a mirror. Its `deleteImage`, which skopeo calls, deletes the digest that a tag
    // resolves to.
    // <https://github.com/containers/image/blob/v5.34.0/docker/docker_image_src.go>
    ("containers/", &[NeverMixesFileVersions, NeverDeletesOrRetags, SendsNoCredentialsToMirrors]),
    ("cri-o/", &[NeverMixesFileVersions, StoresLayers, NeverDeletesOrRetags, SendsNoCredentialsToMirrors]),
    ("libpod/", &[NeverDeletesOrRetags, SendsNoCredentialsToMirrors]),
    ("Buildah/", &[NeverMixesFileVersions, SendsNoCredentialsToMirrors]),
    ("skopeo/", &[NeverMixesFileVersions, MayDeleteOrRetag, SendsNoCredentialsToMirrors]),
    // crane 0.20 and its library read a tag's manifest, and write it under another tag.
    // <https://github.com/google/go-containerregistry/blob/v0.20.3/pkg/crane/tag.go>
    ("crane/", &[MayDeleteOrRetag]),
    ("go-containerregistry", &[MayDeleteOrRetag]),
    // ORAS 1.2 resolves a reference, and deletes the manifest that it has found.
    // <https://github.com/oras-project/oras/blob/v1.2.2/cmd/oras/root/manifest/delete.go>
    ("oras/", &[MayDeleteOrRetag]),
    // regclient 0.8 can delete a tag by pointing it to a dummy manifest, and deleting that
    // manifest.
    // <https://github.com/regclient/regclient/blob/v0.8.2/scheme/reg/tag.go>
    ("regclient/", &[MayDeleteOrRetag]),
    // Ollama 0.6 reads a blob's `Location`, and downloads the blob in ranges from that URL.
    // <https://github.com/ollama/ollama/blob/v0.6.0/server/download.go>
    ("ollama/", &[NeverMixesFileVersions, NeverDeletesOrRetags, NeedsLocationForBlobs]),
    // Since 4.8, curl resumes with `--continue-at`, at the length of its output file.
    // <https://github.com/curl/curl/blob/master/docs/cmdline-opts/continue-at.md>
    ("curl/", &[ResumesInLaterProcess]),
    // GNU Wget 1.21 resumes with `--continue`; see wget(1).
    ("Wget/", &[ResumesInLaterProcess, ResumesAtRedirectTarget]),
    // aria2 downloads a file in several ranges, which may be closed (`bytes=A-B`).
    // <https://github.com/aria2/aria2/blob/032c7c28083e/src/HttpRequest.cc>
    ("aria2/", &[ResumesInLaterProcess, ResumesAtRedirectTarget, ResumesWithClosedRange]),
    // FFmpeg's libavformat requests ranges to seek in the file that it plays.
    // <https://github.com/FFmpeg/FFmpeg/blob/00db4189ffd1/libavformat/http.c>
    ("Lavf/", &[NeverMixesFileVersions]),
    // APT 2.6 sends `no-cache` if `Acquire::http::No-Cache` is set; see apt-transport-http(1).
    ("Debian APT-", &[NeverMixesFileVersions, SendsNoCacheRoutinely]),
    // Maven's resolver adds `no-cache` to every request, in `HttpTransporter.commonHeaders`.
    // <https://github.com/apache/maven-resolver/tree/03c485e3b90c/maven-resolver-transport-http>
    ("Apache-Maven/", &[SendsNoCacheRoutinely]),
    // Gradle asks caches to revalidate version listings, and whatever has expired in its own cache.
    // <https://github.com/gradle/gradle/pull/607>
    ("Gradle/", &[SendsNoCacheRoutinely]),
    // The AWS SDK for C++ sets `requestTimeoutMs` to 3000, in `ClientConfiguration.cpp`.
    // <https://github.com/aws/aws-sdk-cpp/tree/01c2a08393e9/src/aws-cpp-sdk-core/source/client>
    ("aws-sdk-cpp", &[SpeaksS3, GivesUpAfter3Seconds]),
    // The AWS CLI and boto3 download with s3transfer. In 0.10, each retry begins at the first byte.
    // <https://github.com/boto/s3transfer/blob/0.10.4/s3transfer/download.py>
    ("aws-cli", &[SpeaksS3, AppendsOnRetry]),
    ("Boto", &[SpeaksS3, AppendsOnRetry]),
    // Since March 2023, the S3 client of the AWS Common Runtime closes a connection that delivers
    // less than one byte per second.
    // <https://github.com/awslabs/aws-c-s3/pull/265>
    ("CRTS3", &[SpeaksS3, NeedsHeartbeats]),
];

/// The `User-Agent` prefixes of the remaining S3 clients: the other AWS SDKs, and MinIO's.
const S3_CLIENTS: [&str; 2] = ["aws-", "MinIO"];

/// The `User-Agent` prefixes of the clients that keep their logins by URL or by repository.
const CLIENTS_WITHOUT_NETRC: [&str; 6] = [
    "Apache-Maven/",
    "Gradle/",
    "darter/",
    "npm/",
    "pnpm/",
    "yarn/",
];

/// The programs and libraries that must fetch tokens at their registry's realm. They match anywhere
/// in a `User-Agent`.
const REGISTRY_REALM_CLIENTS: [&str; 6] = [
    // BuildKit 0.20 does not fetch tokens in its daemon, but in the command that has started the
    // build, such as `docker build`.
    // <https://github.com/moby/buildkit/blob/v0.20.0/session/auth/authprovider/authprovider.go>
    "buildkit/",
    // Ollama 0.6 authenticates with a signature that covers the realm's URL.
    // <https://github.com/ollama/ollama/blob/v0.6.0/server/auth.go>
    "ollama/",
    // regclient 0.8 expects one realm for all repositories of a registry.
    // <https://github.com/regclient/regclient/blob/v0.8.2/internal/auth/auth.go>
    "regclient/",
    // The remaining three clients may refuse a realm on loopback, such as the agent's.
    // `Go-http-client/` is Go's default `User-Agent`, which go-containerregistry sends when it
    // requests the challenge. `model-runner` is Docker Model Runner.
    "go-containerregistry",
    "Go-http-client/",
    "model-runner",
];

/// The `User-Agent` prefixes of container runtimes.
const RUNTIMES: [(&str, Runtime); 6] = [
    ("containerd/", Runtime::Containerd),
    ("docker/", Runtime::Docker),
    ("cri-o/", Runtime::Crio),
    ("containers/", Runtime::Podman),
    ("libpod/", Runtime::Podman),
    ("Buildah/", Runtime::Podman),
];

/// Returns the container runtime that has sent these headers, or `None` for any other client.
#[must_use]
pub fn runtime(headers: &HeaderMap) -> Option<Runtime> {
    let user_agent = headers.get(USER_AGENT)?.as_bytes();
    let mut runtimes = RUNTIMES.into_iter();
    let (_, runtime) = runtimes.find(|(prefix, _)| user_agent.starts_with(prefix.as_bytes()))?;
    Some(runtime)
}

/// The quirks of one client, with one bit for each [`Quirk`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quirks(u32);

impl Quirks {
    /// Returns the quirks of the client that has sent these headers.
    #[must_use]
    pub fn from_headers(headers: &HeaderMap) -> Self {
        let user_agent = headers.get(USER_AGENT).map(|value| value.as_bytes());
        let user_agent = String::from_utf8_lossy(user_agent.unwrap_or_default());
        // dockerd appends the `User-Agent` of the program that has called its API, such as the
        // `docker` command. That program's quirks do not apply.
        // <https://github.com/moby/moby/blob/v28.5.2/dockerversion/useragent.go>
        let user_agent = user_agent
            .split(" UpstreamClient(")
            .next()
            .unwrap_or_default();

        let mut quirks = Self::default();
        if let Some((_, program_quirks)) = PROGRAMS
            .iter()
            .find(|(prefix, _)| user_agent.starts_with(prefix))
        {
            for quirk in *program_quirks {
                quirks.insert(*quirk);
            }
        }
        if S3_CLIENTS
            .iter()
            .any(|prefix| user_agent.starts_with(prefix))
        {
            quirks.insert(SpeaksS3);
        }
        if CLIENTS_WITHOUT_NETRC
            .iter()
            .any(|prefix| user_agent.starts_with(prefix))
        {
            quirks.insert(IgnoresNetrc);
        }
        if REGISTRY_REALM_CLIENTS
            .iter()
            .any(|client| user_agent.contains(client))
        {
            quirks.insert(NeedsRegistryRealm);
        }
        // Old versions of BuildKit send the default `User-Agent` of containerd's library, which has
        // this suffix.
        // <https://github.com/containerd/containerd/blob/v1.7.27/version/version.go>
        if user_agent.ends_with("+unknown") {
            quirks.insert(NeedsRegistryRealmWhenProxied);
        }
        // Before 29.5, Docker Engine with the containerd image store fetches tokens without a
        // registry's TLS settings.
        // <https://github.com/moby/moby/pull/52600>
        let has_containerd_store = user_agent.contains("containerd-client/");
        if has_containerd_store && version_after(user_agent, "docker/") < Some((29, 5)) {
            quirks.insert(IgnoresCertsDForTokens);
        }
        if let Some(version) = version_after(user_agent, "hf_hub/") {
            quirks.insert(HuggingFaceHub);
            // Since 0.21, `hf_hub_download` drops the token only at a redirect to another host. The
            // range excludes 0.0, which stands for a version that cannot be parsed.
            // <https://github.com/huggingface/huggingface_hub/tree/v0.20.3/src/huggingface_hub>
            if ((0, 1)..(0, 21)).contains(&version) {
                quirks.insert(DropsTokenOnRedirect);
            }
        }
        quirks
    }

    fn insert(&mut self, quirk: Quirk) {
        self.0 |= 1 << quirk as u32;
    }

    /// Returns whether the client has a quirk.
    #[must_use]
    pub fn has(self, quirk: Quirk) -> bool {
        self.0 & (1 << quirk as u32) != 0
    }
}

/// Returns the major and minor version that follow `program` in `user_agent`. A number that cannot
/// be parsed counts as 0.
fn version_after(user_agent: &str, program: &str) -> Option<(u32, u32)> {
    let (_, version) = user_agent.split_once(program)?;
    let mut numbers = version.split('.').map(|number| number.parse().unwrap_or(0));
    Some((numbers.next()?, numbers.next().unwrap_or(0)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_quirk_follows_from_the_program_and_its_version() {
        for (user_agent, quirk, has_quirk) in [
            ("containerd/v2.2.1", ShufflesLayers, true),
            ("containerd/2.2.1+unknown", ShufflesLayers, true),
            ("containerd/1.6.20~ds1", ShufflesLayers, false),
            ("containerd/v1.7.27", ShufflesLayers, false),
            ("skopeo/1.9.3", ShufflesLayers, false),
            ("", ShufflesLayers, false),
            (
                "docker/25.0.6 containerd-client/1.7.13+unknown storage-driver/x",
                IgnoresCertsDForTokens,
                true,
            ),
            (
                "docker/29.4.1 go/go1.26 containerd-client/2.2.1",
                IgnoresCertsDForTokens,
                true,
            ),
            (
                "docker/29.5.0 go/go1.26 containerd-client/2.2.1",
                IgnoresCertsDForTokens,
                false,
            ),
            ("docker/28.5.2 go/go1.25", IgnoresCertsDForTokens, false),
            (
                "docker/20.10 UpstreamClient(Go-http-client/1.1)",
                NeedsRegistryRealm,
                false,
            ),
            (
                "crane/v0.20 go-containerregistry/v0.20",
                NeedsRegistryRealm,
                true,
            ),
            ("unknown/None; hf_hub/0.20.3", DropsTokenOnRedirect, true),
            ("unknown/None; hf_hub/0.21.4", DropsTokenOnRedirect, false),
            ("hf_hub/2.8.0", DropsTokenOnRedirect, false),
            ("aws-sdk-go-v2/1.30", SpeaksS3, true),
            ("aws-sdk-go-v2/1.30", GivesUpAfter3Seconds, false),
        ] {
            let headers = HeaderMap::from_iter([(USER_AGENT, user_agent.parse().unwrap())]);
            assert_eq!(
                Quirks::from_headers(&headers).has(quirk),
                has_quirk,
                "{user_agent} {quirk:?}"
            );
        }
    }

    #[test]
    fn no_row_is_hidden_by_an_earlier_one() {
        for (row, (prefix, _)) in PROGRAMS.iter().enumerate() {
            assert!(
                !PROGRAMS[..row]
                    .iter()
                    .any(|(earlier_prefix, _)| prefix.starts_with(earlier_prefix)),
                "{prefix}"
            );
        }
    }
}
