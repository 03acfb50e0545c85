//! Users and their secrets. A secret names its owner and its site, so the oracle recognises one
//! wherever it turns up.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderMap;
use regex::Regex;

use crate::layout::Site;

static SECRET: LazyLock<Regex> =
    LazyLock::new(|| Regex::new("pw-([A-Za-z]+)-([A-Za-z]+)-([0-9]+)").unwrap());

static BASIC: LazyLock<Regex> = LazyLock::new(|| Regex::new("Basic ([A-Za-z0-9+/=]+)").unwrap());

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum User {
    Anonymous,
    Alice,
    Bob,
    /// The account in the agents' `credentials_file`.
    Robot,
    /// The node identity, with a password that a client has from the credential provider.
    Kubelet,
    /// The node identity, with a password that an agent has from the credential provider.
    Identity,
}

impl User {
    /// The users on whose behalf clients act.
    pub(crate) const PEOPLE: [Self; 3] = [Self::Anonymous, Self::Alice, Self::Bob];

    /// Returns the user whose rights and limits apply.
    pub(crate) fn account(self) -> Self {
        match self {
            Self::Identity => Self::Kubelet,
            user => user,
        }
    }

    pub(crate) fn login_name(self) -> String {
        match self.account() {
            Self::Kubelet => "AWS".to_owned(),
            user => format!("{user:?}"),
        }
    }
}

/// A password, token or session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct UserSecret {
    pub(crate) user: User,
    pub(crate) site: Site,
    /// Distinguishes the secrets that one user has for one site.
    pub(crate) serial: usize,
}

impl UserSecret {
    /// Returns the text of a secret without its serial number.
    pub(crate) fn prefix(user: User, site: Site) -> String {
        format!("pw-{user:?}-{site:?}-")
    }

    pub(crate) fn text(self) -> String {
        format!("{}{}", Self::prefix(self.user, self.site), self.serial)
    }

    /// Returns `USER:PASSWORD`.
    pub(crate) fn login(self) -> String {
        format!("{}:{}", self.user.login_name(), self.text())
    }

    /// Returns the value of an `Authorization` header.
    pub(crate) fn basic(self) -> String {
        format!("Basic {}", STANDARD.encode(self.login()))
    }

    /// Returns the secrets in a text, including those in Basic credentials.
    pub(crate) fn all_in(text: &str) -> BTreeSet<Self> {
        let plain = SECRET.captures_iter(text).filter_map(|found| {
            let users = [
                User::Alice,
                User::Bob,
                User::Robot,
                User::Kubelet,
                User::Identity,
            ];
            Some(Self {
                user: named(users, &found[1])?,
                site: named(Site::ALL, &found[2])?,
                serial: found[3].parse().ok()?,
            })
        });
        let encoded = BASIC
            .captures_iter(text)
            .filter_map(|found| STANDARD.decode(&found[1]).ok())
            .flat_map(|login| Self::all_in(&String::from_utf8_lossy(&login)));
        plain.chain(encoded).collect()
    }

    pub(crate) fn all_in_headers(headers: &HeaderMap) -> BTreeSet<Self> {
        let texts = headers.values().filter_map(|value| value.to_str().ok());
        texts.flat_map(Self::all_in).collect()
    }
}

/// Returns the variant with this name.
pub(crate) fn named<T: std::fmt::Debug>(all: impl IntoIterator<Item = T>, name: &str) -> Option<T> {
    all.into_iter().find(|one| format!("{one:?}") == name)
}
