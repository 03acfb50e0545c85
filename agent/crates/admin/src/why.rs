//! `/api/v1/why`: what every node has recorded about one image, file or model, such as its pulls
//! and misses.
//!
//! This agent sends the name of that image, file or model to all members. Each member selects its
//! own records (the module `activity`) that match the name (the module `query`), so the records of
//! other names never leave their node. `darter why` turns the result into text.

mod activity;
mod query;

use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use darter_exchange::gossip::Member;
use darter_exchange::questions::{Answerers, Question};
use darter_exchange::reports::GetNodeReport;
use http::StatusCode;
use serde::{Deserialize, Serialize};

pub use self::activity::{Miss, NodeActivity};
pub use self::query::WhyQuery;
use super::members;
use super::response::json;
use super::state::AdminState;

/// The longest name that can be asked for. It is limited because the name is sent to every member.
const NAME_BYTES_MAX: usize = 4096;

/// The largest reply to another member. It is enough for about a hundred pulls. A longer reply
/// loses its oldest records.
const REPLY_BYTES_MAX: usize = 32 << 10;

/// Asks what a member has recorded about the image, file or model with this name.
#[derive(Serialize, Deserialize)]
pub struct Why(String);

impl Question for Why {
    const NAME: &str = "why";
    const TIMEOUT: Duration = GetNodeReport::TIMEOUT;
    /// A [`NodeActivity`] as JSON, so that a later release can add fields.
    type Answer = String;
}

/// The records of all nodes about one name.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WhyView {
    /// The nodes that have answered, this one first.
    pub nodes: Vec<NodeActivity>,
    /// Always empty. Scripts may expect the field.
    earlier: Vec<String>,
    /// The members that have sent no usable reply, and the bootstrap addresses at which no member
    /// is known now. Such an address is shown as the name of the member that last had it, if any.
    pub silent: Vec<String>,
}

/// Parses the name that a user asks for.
pub fn parse_name(what: &str) -> Result<WhyQuery<'_>, String> {
    if what.is_empty() || what.len() > NAME_BYTES_MAX {
        return Err(format!(
            "name an image, a file or a model, in at most {NAME_BYTES_MAX} bytes"
        ));
    }
    WhyQuery::parse(what)
}

impl AdminState {
    /// Responds to `/api/v1/why`, whose query is `what=NAME`.
    pub(super) async fn why(&self, url_query: Option<&str>) -> Response {
        let mut pairs = form_urlencoded::parse(url_query.unwrap_or_default().as_bytes());
        let what = pairs.find_map(|(key, value)| (key == "what").then_some(value));
        let what = what.unwrap_or_default();
        let query = match parse_name(&what) {
            Ok(query) => query,
            Err(error) => return (StatusCode::BAD_REQUEST, format!("{error}\n")).into_response(),
        };
        let mut view = WhyView::default();
        view.nodes.push(self.activity(&query).await);
        self.add_peer_replies(&what, &mut view).await;
        json(&view)
    }

    /// Asks all peers, and adds their replies to `view`.
    async fn add_peer_replies(&self, what: &str, view: &mut WhyView) {
        let Some((gossip, member_queries)) = self.gossip.as_ref().zip(self.member_queries.as_ref())
        else {
            return;
        };
        // An agent that has just started does not know the members until it is ready.
        self.readiness.wait().await;
        // The members' names are fetched so that the view can name those that send no reply.
        let question = Why(what.to_owned());
        let (replies, ()) = tokio::join!(
            member_queries.members().ask_all(&question),
            self.fetch_member_names()
        );
        for (member, reply) in replies {
            match reply.and_then(|json| serde_json::from_str(&json).ok()) {
                Some(activity) => view.nodes.push(activity),
                None => view.silent.push(self.name_or_address(member)),
            }
        }
        let roster = gossip.roster().borrow().clone();
        let bootstrap_addresses = self.bootstrap_addresses();
        let addresses_without_member =
            members::addresses_without_member(&roster, &bootstrap_addresses);
        let name_at = |address| {
            self.name_last_seen_at_address(address)
                .unwrap_or_else(|| address.to_string())
        };
        view.silent.extend(addresses_without_member.map(name_at));
        // This node stays first.
        view.nodes[1..].sort_by(|one, other| one.name.cmp(&other.name));
        view.silent.sort();
    }

    fn name_or_address(&self, member: Member) -> String {
        let names = self.member_names.as_ref();
        match names.and_then(|names| names.get(&member.id)) {
            Some(member_name) => member_name.name,
            None => member.gossip_address.to_string(),
        }
    }

    /// Has this node answer the questions of other members' admin ports.
    pub fn register_answerers(self: &Arc<Self>, answerers: &mut Answerers) {
        answerers.register(
            self,
            |admin, _, GetNodeReport| async move { admin.report() },
        );
        answerers.register(self, |admin, _, Why(what)| async move {
            admin.answer_why_query(&what).await
        });
    }

    /// Returns this node's reply to another member's question about `what`, as JSON.
    async fn answer_why_query(&self, what: &str) -> String {
        let activity = match parse_name(what) {
            Ok(query) => self.activity(&query).await,
            // A later release may accept names that this one does not.
            Err(_) => NodeActivity::empty_for_node(&self.node_name),
        };
        activity.into_json(REPLY_BYTES_MAX)
    }
}
