//! System tests: real agents on loopback addresses, a registry that counts what it sends, and
//! clients that verify every byte.
//!
//! A test of logic has `start_paused`, and [`stage`] then runs its agents in this process. A test
//! of signals, logs, commands or the data path is `multi_thread`, and gets `darter agent`
//! processes.
//!
//! All tests share one binary, because linking is slow. Tests never sleep: [`wait`] polls
//! a condition until a deadline. [`wire`] sends one request and exposes the whole response, and
//! [`member`] is a scripted cluster member.
//!
//! Real container runtimes and network namespaces need root, so they are tested in the lab.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod browser;
#[path = "../common/in_process.rs"]
mod in_process;
mod member;
mod stage;
mod wait;
mod wire;

mod about;
mod activation;
mod ahead;
mod aliases;
mod alone;
mod artifacts;
mod borrowed;
mod busy;
mod by_digest;
mod claims;
mod clock;
mod clouds;
mod cluster;
mod cold;
mod conformance;
mod connections;
mod corpus;
mod corrupt;
mod crowd;
mod damaged;
mod demo;
mod deploy;
mod earlier;
mod events;
mod facts;
mod files;
mod get;
mod get_only;
mod handover;
mod health;
mod history;
mod hold;
mod hostile;
mod http2;
mod hub;
mod hub_listing;
mod hub_outage;
mod images;
mod imported;
mod input;
mod isolated;
mod kill;
mod limits;
mod login;
mod logins;
mod logs;
mod manners;
mod manual;
mod models;
mod neighbours;
mod outage;
mod page;
mod pieces;
mod ports;
mod preheat;
mod private;
mod protocols;
mod proxied;
mod ranges;
mod redirects;
mod refusals;
mod release;
mod released;
mod replaced;
mod responses;
mod restart;
mod revalidation;
mod rights;
mod rotation;
mod rules;
mod s3;
mod secrets;
mod seed;
mod shapes;
mod status;
mod stop;
mod tags;
mod traces;
mod tracker;
mod transport;
mod turn_streams;
mod unpack;
mod unruly;
mod verbose;
mod why;
mod withdrawn;
mod writeback;
