//! A single downloader, driven by hand. The tests of whole pulls are in `chaos-tests/sim`.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod batches;
mod bounds;
mod faults;
mod waits;

use super::*;
use rand::RngExt as _;
use std::time::Duration;
