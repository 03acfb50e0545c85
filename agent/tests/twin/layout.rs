//! The hosts of a world, their addresses, and the style in which each signs its users in and
//! delivers its content. None of this changes while the world lasts.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use http::StatusCode;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

/// The port of every source.
const PORT: u16 = 5000;

/// Sources have the addresses from here on. Agents have those below.
const FIRST_OCTET: u8 = 100;

/// The path below which [`Site::Cache`] serves the images of [`Site::Fronted`].
pub(crate) const VIA_PATH: &str = "/v2/front";

/// The path of the index on its host.
pub(crate) const INDEX_PATH: &str = "/py";

/// Headers in which gateways pass an identity.
const IDENTITY_HEADERS: [&str; 5] = [
    "x-api-key",
    "cf-access-jwt-assertion",
    "x-amzn-oidc-data",
    "x-session-id",
    "cookie",
];

/// A server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Site {
    Registry,
    /// Another registry that the configuration names.
    Second,
    /// A registry that the configuration does not name. It accepts blobs under any digest.
    Stranger,
    /// A registry that `via` may replace with the cache.
    Fronted,
    /// A pull-through cache, which has images of its own too.
    Cache,
    Hub,
    Index,
    Files,
    /// An S3 store.
    Bucket,
    /// The token service of all registries.
    Tokens,
    /// The target of redirects and of the index's links. It needs no sign-in.
    Storage,
    /// Stands in for the internet, as the proxy of commands. Nothing should reach it.
    Outside,
}

/// The interface of a site that has projects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SiteKind {
    Registry,
    Hub,
    Index,
    Files,
    Bucket,
}

impl Site {
    pub(crate) const ALL: [Self; 12] = [
        Self::Registry,
        Self::Second,
        Self::Stranger,
        Self::Fronted,
        Self::Cache,
        Self::Hub,
        Self::Index,
        Self::Files,
        Self::Bucket,
        Self::Tokens,
        Self::Storage,
        Self::Outside,
    ];

    pub(crate) fn kind(self) -> SiteKind {
        match self {
            Self::Hub => SiteKind::Hub,
            Self::Index => SiteKind::Index,
            Self::Bucket => SiteKind::Bucket,
            Self::Files | Self::Tokens | Self::Storage | Self::Outside => SiteKind::Files,
            _ => SiteKind::Registry,
        }
    }

    /// Returns whether the agents' configuration names the site.
    pub(crate) fn is_named(self) -> bool {
        !matches!(
            self,
            Self::Stranger | Self::Tokens | Self::Storage | Self::Outside
        )
    }
}

/// How a site learns who its client is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SignIn {
    /// Public projects need nothing, and private ones a password.
    PasswordIfPrivate,
    /// Public projects need nothing, and private ones a token.
    TokenIfPrivate,
    /// Everything needs a token. Anonymous ones have Docker Hub's form.
    HubTokens,
    /// Everything needs a token. Anonymous ones look like any other, as at GHCR and Harbor.
    OpaqueTokens,
    /// Everything needs a token, and only users get one.
    LoginTokens,
    /// Everything needs a password.
    Password,
    /// Everything needs a password, which differs for each node, as at ECR.
    NodePassword,
    /// Clients send a fixed bearer token unasked.
    FixedToken,
    /// Clients send their secret in this header unasked.
    Header(&'static str),
    /// The path begins with `/t/SECRET`, as for conda.
    PathToken,
    /// The query is `token=SECRET`.
    QueryToken,
}

impl SignIn {
    pub(crate) fn has_token_service(self) -> bool {
        matches!(
            self,
            Self::TokenIfPrivate | Self::HubTokens | Self::OpaqueTokens | Self::LoginTokens
        )
    }

    /// Returns whether anonymous clients are refused even public projects.
    pub(crate) fn needs_login(self) -> bool {
        matches!(
            self,
            Self::LoginTokens | Self::Password | Self::NodePassword
        )
    }

    /// Returns whether every request without `Authorization` is challenged.
    pub(crate) fn always_challenges(self) -> bool {
        self.needs_login() || matches!(self, Self::HubTokens | Self::OpaqueTokens)
    }
}

/// The requests that a site leaves to [`Site::Storage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Offload {
    Nothing,
    /// A registry redirects the GET of a blob, and answers its HEAD.
    Bodies,
    /// Blobs and files are redirected.
    Content,
    /// A registry redirects its manifests too. An index links to the storage.
    Everything,
}

/// The manners of one site.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SiteStyle {
    pub(crate) has_tls: bool,
    pub(crate) sign_in: SignIn,
    /// The status for a client that has said who it is, and may not read.
    pub(crate) refusal: StatusCode,
    pub(crate) offload: Offload,
    /// Whether a file server gives each user a different file under one URL and `ETag`.
    pub(crate) is_personal: bool,
    /// Whether a registry counts the GETs of manifests against a quota, and says so in headers.
    pub(crate) meters_pulls: bool,
}

impl SiteStyle {
    pub(crate) const PLAIN: Self = Self {
        has_tls: false,
        sign_in: SignIn::PasswordIfPrivate,
        refusal: StatusCode::FORBIDDEN,
        offload: Offload::Nothing,
        is_personal: false,
        meters_pulls: false,
    };

    fn draw(kind: SiteKind, rng: &mut StdRng) -> Self {
        use Offload::{Bodies, Content, Everything, Nothing};
        use SignIn::*;
        let header = Header(IDENTITY_HEADERS.choose(rng).unwrap());
        let (sign_ins, offloads): (&[_], &[_]) = match kind {
            SiteKind::Registry => (
                &[
                    PasswordIfPrivate,
                    PasswordIfPrivate,
                    TokenIfPrivate,
                    TokenIfPrivate,
                    HubTokens,
                    OpaqueTokens,
                    LoginTokens,
                    Password,
                    NodePassword,
                    header,
                ],
                &[Nothing, Nothing, Nothing, Bodies, Content, Everything],
            ),
            SiteKind::Hub => (&[FixedToken, FixedToken, header], &[Nothing, Content]),
            SiteKind::Index => (
                &[PasswordIfPrivate, Password],
                &[Nothing, Content, Everything],
            ),
            SiteKind::Bucket => (&[FixedToken], &[Nothing]),
            SiteKind::Files => (
                &[Password, FixedToken, header, header, PathToken, QueryToken],
                &[Nothing, Nothing, Content],
            ),
        };
        let offload = *offloads.choose(rng).unwrap();
        Self {
            has_tls: rng.random(),
            sign_in: *sign_ins.choose(rng).unwrap(),
            refusal: StatusCode::from_u16(*[401, 403, 404].choose(rng).unwrap()).unwrap(),
            offload,
            is_personal: kind == SiteKind::Files && rng.random(),
            meters_pulls: kind == SiteKind::Registry && offload != Everything && rng.random(),
        }
    }
}

/// All sites of a world.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    /// Any address of the world's /24 network.
    pub(crate) network: Ipv4Addr,
    pub(crate) styles: BTreeMap<Site, SiteStyle>,
    /// Whether the cache's host also serves the hub and the index, as Artifactory does.
    pub(crate) is_one_host: bool,
}

impl Layout {
    /// Returns a layout in which every site has this style.
    pub(crate) fn uniform(style: SiteStyle) -> Self {
        Self {
            network: Ipv4Addr::LOCALHOST,
            styles: Site::ALL.map(|site| (site, style)).into(),
            is_one_host: false,
        }
    }

    pub(crate) fn draw(rng: &mut StdRng) -> Self {
        let mut layout = Self::uniform(SiteStyle::PLAIN);
        for (site, style) in &mut layout.styles {
            *style = SiteStyle::draw(site.kind(), rng);
            style.has_tls |= matches!(site, Site::Tokens | Site::Storage | Site::Stranger);
            style.has_tls &= *site != Site::Outside;
        }
        // The agent's login cannot be a header, and the cache passes for the registry behind it.
        let mut cache = layout.style(Site::Cache);
        if matches!(cache.sign_in, SignIn::Header(_)) {
            cache.sign_in = SignIn::Password;
        }
        // The chart names no registry, so every world has an unnamed one that takes passwords.
        let stranger = layout.styles.get_mut(&Site::Stranger).unwrap();
        if matches!(stranger.sign_in, SignIn::Header(_)) {
            stranger.sign_in = SignIn::Password;
        }
        layout
            .styles
            .extend([(Site::Cache, cache), (Site::Fronted, cache)]);
        layout.is_one_host = rng.random_ratio(1, 3);
        layout
    }

    pub(crate) fn style(&self, site: Site) -> SiteStyle {
        self.styles[&site]
    }

    /// Returns the registries for which the credential provider has passwords.
    pub(crate) fn clouds(&self) -> impl Iterator<Item = Site> {
        let takes_passwords = |site: &Site| !matches!(self.style(*site).sign_in, SignIn::Header(_));
        [Site::Registry, Site::Second, Site::Stranger]
            .into_iter()
            .filter(takes_passwords)
    }

    pub(crate) fn is_cloud(&self, site: Site) -> bool {
        self.clouds().any(|cloud| cloud == site)
    }

    /// Returns the site at whose address `site` is served.
    pub(crate) fn host(&self, site: Site) -> Site {
        match site {
            Site::Hub | Site::Index if self.is_one_host => Site::Cache,
            site => site,
        }
    }

    /// Returns whether an outage of one site is an outage of the other.
    pub(crate) fn fail_together(&self, one: Site, other: Site) -> bool {
        let fate = |site| match self.host(site) {
            Site::Fronted => Site::Cache,
            host => host,
        };
        fate(one) == fate(other)
    }

    pub(crate) fn has_tls(&self, site: Site) -> bool {
        self.style(self.host(site)).has_tls
    }

    /// Returns the world's address with this last octet.
    pub(crate) fn ip(&self, last: u8) -> Ipv4Addr {
        let [a, b, c, _] = self.network.octets();
        Ipv4Addr::new(a, b, c, last)
    }

    pub(crate) fn address(&self, site: Site) -> SocketAddr {
        (self.ip(FIRST_OCTET + self.host(site) as u8), PORT).into()
    }

    /// Returns the site's URL, without a final slash.
    pub(crate) fn url(&self, site: Site) -> String {
        let scheme = if self.has_tls(site) { "https" } else { "http" };
        let path = if site == Site::Index { INDEX_PATH } else { "" };
        format!("{scheme}://{}{path}", self.address(site))
    }

    /// Returns the host that listens at `address`.
    pub(crate) fn host_at(&self, address: SocketAddr) -> Option<Site> {
        let is_there = |site: &Site| self.address(*site) == address;
        Site::ALL.into_iter().find(is_there)
    }
}
