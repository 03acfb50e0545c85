//! The agent as a whole: real `darter agent` processes on loopback addresses, a registry that counts what it sends, and
//! clients that check every byte.
//!
//! One binary for all themes, since linking is what takes long. The clusters of different tests have nothing in common,
//! but they share the machine: [`stage`] lets one test at a time have a cluster, so that what one does with the
//! processors is not what another measures. Nothing here sleeps: [`wait`] asks for a condition until a deadline.
//! [`wire`] sends one request and shows all of the answer, [`origin`] is a server whose every byte a test decides on, and
//! [`member`] a member of the cluster that is no agent.
//!
//! Not here: real container runtimes and network namespaces, which need root.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod browser;
mod member;
mod stage;
mod wait;
mod wire;

mod about;
mod activation;
mod ahead;
mod alone;
mod borrowed;
mod busy;
mod by_digest;
mod clock;
mod cold;
mod conformance;
mod corpus;
mod corrupt;
mod crowd;
mod deploy;
mod events;
mod files;
mod front;
mod get;
mod health;
mod hostile;
mod http2;
mod hub;
mod images;
mod imported;
mod input;
mod isolated;
mod kill;
mod limits;
mod line;
mod logs;
mod manners;
mod outage;
mod page;
mod pieces;
mod ports;
mod preheat;
mod private;
mod proxied;
mod release;
mod restart;
mod rights;
mod seed;
mod shapes;
mod status;
mod stop;
mod tags;
mod traces;
mod tracker;
mod transport;
mod unruly;
mod verbose;
