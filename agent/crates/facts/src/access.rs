//! Decides who may be served what while an upstream is down.
//!
//! [`may_serve`] is that decision for registries, for model hubs, and for the *forecast*, in which
//! `darter images` predicts what an outage would do to each image. It does no IO and reads no
//! clock. A caller describes its question in an [`AccessRequest`], fetches the facts whose subjects
//! the request lists, and then calls `may_serve`.
//!
//! A fact is stored under a `Scope`, which is one repository or a whole server, and a `Subject`,
//! which says what the fact is about. A grant for a repository has the subject `Access`, and a
//! refusal withdraws that fact. A grant for only some of its content has the subject
//! `NarrowAccess`.
//!
//! The principle is that a client gets no more than the upstream last gave it:
//!
//! | grant | covers | lasts |
//! |---|---|---|
//! | to anonymous clients | what was confirmed by the time of the last such grant | for ever |
//! | to credentials, for an image | that image | `login_ttl`, or for ever |
//! | to credentials that have read no blob, for a manifest | that manifest | `login_ttl`, or a day |
//! | to a token of unknown credentials, for an image | that image | until the token expires |
//! | to the node identity, for the repository | all its content | `login_ttl`, or a day |
//! | to credentials, for a model | what was confirmed by the time of the grant | `login_ttl`, or a day |
//!
//! Where a row has two durations, the second applies if the operator has not set `login_ttl`.
//! "Unknown credentials" are those that a client has exchanged for its token without the agent. A
//! grant to a token lasts no longer than a grant to credentials for the repository would, but at
//! least a minute.
//!
//! A refusal ends the client's earlier grants in that repository. The rejection of a password ends
//! its grants in all repositories of the server.

#[cfg(test)]
mod tests;

use std::time::Duration;

use darter_common::clock::WallTime;
use darter_config::WhenRegistryDown;
use darter_tracker::Digest;

use crate::fact::{
    DEFAULT_REPOSITORY_GRANT_TTL, Fact, FactValue, Grantee, MANIFESTS_ONLY_CLASS, Scope, Subject,
};

/// Read access to the facts that a node has.
pub trait FactLookup {
    /// Returns the fact about a subject. It has no value if nothing is known.
    fn get(&self, scope: &Scope, subject: &Subject) -> Fact;
}

/// The question of whether a client may have some content of a repository.
#[derive(Clone, Debug)]
pub struct AccessRequest {
    /// The repository.
    pub scope: Scope,
    /// The value of `when_registry_down` that applies to this request.
    pub policy: WhenRegistryDown,
    /// The operator's limit on the age of any grant to credentials, which is the setting
    /// `login_ttl`.
    pub credentials_outage_ttl: Option<Duration>,
    /// The credentials whose grants count for the client, each judged on its own. The grants of
    /// anonymous clients, with or without a token, always count, because any client could leave its
    /// credentials out.
    pub credentials: Vec<Credentials>,
    /// The kind of grant that the client needs for the content.
    pub needs: RequiredGrant,
    /// The digests of the images that include the content. The content is either an image's
    /// manifest, or something that this manifest lists. Credentials that have pulled one of these
    /// images need no other grant.
    pub covering_image_manifests: Vec<Digest>,
}

/// One password, token or client certificate, given by the *names* under which facts know it. A
/// name is a keyed hash, so facts never contain the credentials themselves.
#[derive(Clone, Debug)]
pub struct Credentials {
    /// The hash is keyed with the cluster's secret, so there is one name for the present secret and
    /// one for each former secret.
    pub names: Vec<CredentialName>,
    /// What their grants for the repository cover.
    pub reach: Reach,
}

/// What a grant for a repository covers. The credentials may have been revoked unseen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// Nothing: only the grants for single images count.
    PulledImages,
    /// The content that the upstream had confirmed by the time of the grant.
    KnownAtGrant,
    /// All content.
    Repository,
}

/// The keyed hashes of a client's credentials under one of the cluster's secrets.
#[derive(Clone, Copy, Debug)]
pub struct CredentialName {
    /// The name in the repository's scope, where grants are recorded.
    pub in_repository: Grantee,
    /// The name in the server's scope, which has the facts that concern all its repositories. A
    /// rejected password is recorded there. In the forecast this name is `None`. The forecast takes
    /// `in_repository` from recorded grants, and has no password from which to compute this name.
    pub at_server: Option<Grantee>,
}

/// The kinds of grant that cover some content, besides the grants for
/// [`AccessRequest::covering_image_manifests`].
#[derive(Clone, Debug)]
pub enum RequiredGrant {
    /// A grant for the whole repository covers the content, and one for only its manifests does
    /// not. Blobs and a model hub's listings of files need this.
    Repository,
    /// A grant for the whole repository covers the content, and so does one for only its manifests.
    Manifests,
    /// Only a grant for one of these classes of a hub's files covers the content. A *class* says
    /// which files a grant covers, such as all files. The class of a grant for a single file is
    /// that file's path. A grant for the repository is not enough, because a gated model shows its
    /// listing to clients that may not read its weights.
    FileClasses(Vec<String>),
}

/// The reason that a client may be served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServeReason {
    /// The setting `when_registry_down` is `allow`.
    AllowPolicy,
    /// The upstream has served an anonymous client at or after the time at which the upstream first
    /// confirmed the content.
    Public,
    /// The upstream has served the client's credentials.
    Credentials,
}

/// The reason that a client may not be served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotServed {
    /// The setting `when_registry_down` is `deny`.
    DenyPolicy,
    /// The upstream has not confirmed the content to any member.
    Unconfirmed,
    /// The upstream has deleted or blocked the content.
    Withdrawn,
    /// No valid grant covers the content for this client.
    NoGrant,
}

impl NotServed {
    /// Returns the reason that a fact about content has no value.
    pub(crate) fn for_fact_without_value(content: &Fact) -> Self {
        match content.last_value {
            None => Self::Unconfirmed,
            Some(_) => Self::Withdrawn,
        }
    }
}

/// Decides whether a client may be served content while its upstream is down.
///
/// `content` is the fact that the repository has the content. It is `None` for the empty blob,
/// which every repository has.
///
/// # Errors
/// Returns the first reason against serving, in the order of [`NotServed`].
pub fn may_serve(
    facts: &impl FactLookup,
    request: &AccessRequest,
    content: Option<&Fact>,
    now: WallTime,
) -> Result<ServeReason, NotServed> {
    if request.policy == WhenRegistryDown::Deny {
        return Err(NotServed::DenyPolicy);
    }
    // This check also applies under the policy `allow`. Otherwise a client could read any cached
    // blob by naming its digest in a repository that never had it.
    if let Some(content) = content
        && content.value().is_none()
    {
        return Err(NotServed::for_fact_without_value(content));
    }
    // A registry may block the GET of a manifest that a HEAD still confirms.
    if let Some(manifest) = content.and_then(Fact::manifest)
        && let get_result = facts.get(&request.scope, &Subject::manifest_get(manifest.digest))
        && get_result.is_withdrawn()
    {
        return Err(NotServed::Withdrawn);
    }
    if request.policy == WhenRegistryDown::Allow {
        return Ok(ServeReason::AllowPolicy);
    }
    let grants = Grants {
        facts,
        request,
        now,
    };
    let known_since = content
        .map(|fact| fact.first_confirmed_at)
        .unwrap_or_default();
    if grants.cover_anonymous_clients(known_since) {
        return Ok(ServeReason::Public);
    }
    let mut all_credentials = request.credentials.iter();
    if all_credentials.any(|credentials| grants.cover_credentials(credentials, known_since)) {
        return Ok(ServeReason::Credentials);
    }
    Err(NotServed::NoGrant)
}

impl AccessRequest {
    /// Returns the subjects of all grants that [`may_serve`] may read in the repository's scope.
    #[must_use]
    pub fn grant_subjects(&self) -> Vec<Subject> {
        let client_names = || self.names().map(|name| name.in_repository);
        let mut subjects = Vec::new();
        for grantee in Grantee::ANONYMOUS.into_iter().chain(client_names()) {
            subjects.push(Subject::Access(grantee));
            subjects.extend(self.needs.class_subjects(grantee));
        }
        for grantee in client_names() {
            subjects.extend(self.image_subjects(grantee));
        }
        subjects
    }

    /// Returns the subjects that [`may_serve`] may read in the server's scope. Their facts say when
    /// the server last rejected the client's password.
    #[must_use]
    pub fn password_rejection_subjects(&self) -> Vec<Subject> {
        let at_server = self.names().filter_map(|name| name.at_server);
        at_server.map(Subject::Access).collect()
    }

    fn names(&self) -> impl Iterator<Item = &CredentialName> {
        let all_credentials = self.credentials.iter();
        all_credentials.flat_map(|credentials| &credentials.names)
    }

    fn image_subjects(&self, grantee: Grantee) -> impl Iterator<Item = Subject> {
        let images = self.covering_image_manifests.iter();
        let is_for_manifest = matches!(self.needs, RequiredGrant::Manifests);
        images.flat_map(move |&image| {
            let manifest_only = is_for_manifest.then(|| Subject::manifest_access(grantee, image));
            std::iter::once(Subject::image_access(grantee, image)).chain(manifest_only)
        })
    }
}

impl RequiredGrant {
    /// Returns the subjects of the grants that suffice although they cover only a class of the
    /// repository's content: its manifests, or a class of files.
    fn class_subjects(&self, grantee: Grantee) -> Vec<Subject> {
        let subject = |class: &str| Subject::NarrowAccess(grantee, class.to_owned());
        match self {
            Self::Repository => Vec::new(),
            Self::Manifests => vec![subject(MANIFESTS_ONLY_CLASS)],
            Self::FileClasses(classes) => classes.iter().map(|class| subject(class)).collect(),
        }
    }
}

/// The recorded grants that concern one request.
struct Grants<'a, F> {
    facts: &'a F,
    request: &'a AccessRequest,
    now: WallTime,
}

impl<F: FactLookup> Grants<'_, F> {
    /// Returns whether an anonymous grant covers the content. Such a grant never expires, so it
    /// must not cover content that the upstream first confirmed after the grant. The repository may
    /// have been made private in between.
    fn cover_anonymous_clients(&self, content_known_since: WallTime) -> bool {
        Grantee::ANONYMOUS.into_iter().any(|grantee| {
            let refused_at = self.fact(&Subject::Access(grantee)).withdrawn_at;
            self.required_grants(grantee).any(|grant| {
                let is_new_enough = grant.confirmed_at >= content_known_since;
                self.is_in_force(&grant, refused_at, is_new_enough)
            })
        })
    }

    fn cover_credentials(&self, credentials: &Credentials, content_known_since: WallTime) -> bool {
        let refused_at = self.last_refusal(credentials);
        let is_recent = |grant: &Fact, default_ttl: Duration| {
            let ttl = self.request.credentials_outage_ttl.unwrap_or(default_ttl);
            self.now.since(grant.confirmed_at) < ttl
        };
        let has_pulled = |subject: Subject| {
            let grant = self.fact(&subject);
            self.is_in_force(&grant, refused_at, is_recent(&grant, Duration::MAX))
        };
        let reaches = |grant: &Fact| match credentials.reach {
            Reach::PulledImages => false,
            Reach::KnownAtGrant => grant.confirmed_at >= content_known_since,
            Reach::Repository => true,
        };
        credentials.names.iter().any(|name| {
            let grantee = name.in_repository;
            self.request.image_subjects(grantee).any(has_pulled)
                || self.required_grants(grantee).any(|grant| {
                    let is_recent = is_recent(&grant, DEFAULT_REPOSITORY_GRANT_TTL);
                    reaches(&grant) && self.is_in_force(&grant, refused_at, is_recent)
                })
        })
    }

    /// Returns when the upstream last refused these credentials, in the repository or at the whole
    /// server. A refusal under one name also ends the grants under the credentials' other names.
    fn last_refusal(&self, credentials: &Credentials) -> WallTime {
        let mut refused_at = WallTime::default();
        for name in &credentials.names {
            let in_repository = self.fact(&Subject::Access(name.in_repository));
            refused_at = refused_at.max(in_repository.withdrawn_at);
            if let Some(at_server) = name.at_server {
                let server = self.request.scope.server_scope();
                let password_fact = self.facts.get(&server, &Subject::Access(at_server));
                refused_at = refused_at.max(password_fact.withdrawn_at);
            }
        }
        refused_at
    }

    /// Returns the grantee's facts about the grants that are of the required kind.
    fn required_grants(&self, grantee: Grantee) -> impl Iterator<Item = Fact> {
        let needs = &self.request.needs;
        let mut subjects = needs.class_subjects(grantee);
        if !matches!(needs, RequiredGrant::FileClasses(_)) {
            subjects.push(Subject::Access(grantee));
        }
        subjects.into_iter().map(|subject| self.fact(&subject))
    }

    /// Returns whether a grant is newer than the last refusal, and has not expired. `is_valid`
    /// decides for a grant that has no expiry of its own.
    fn is_in_force(&self, grant: &Fact, refused_at: WallTime, is_valid: bool) -> bool {
        match grant.value() {
            None => false,
            Some(_) if grant.confirmed_at <= refused_at => false,
            Some(FactValue::Until(expiry)) => self.now < *expiry,
            Some(_) => is_valid,
        }
    }

    fn fact(&self, subject: &Subject) -> Fact {
        self.facts.get(&self.request.scope, subject)
    }
}
