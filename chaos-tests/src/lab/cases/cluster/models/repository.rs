//! The model `org/model` on a hub, with a branch that the case moves.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use anyhow::Result;
use darter_common::lock::lock;
use darter_testing::{FakeHub, ScriptedReply, ScriptedServer};
use tokio::runtime::Handle;

use crate::lab::world::World;

/// The file that has the number of its revision.
pub(super) const NUMBER_FILE: &str = "notes/number.txt";

/// A second format of the weights, which the entry's patterns leave out.
pub(super) const UNWANTED_FILE: &str = "model.bin";

/// The lines of the weights. They make a file of about 1 MiB, which the hub has in Git LFS.
const WEIGHTS_LINES: usize = 100_000;

/// A running hub. Dropping it stops it.
pub(super) struct Repository {
    hub: Arc<Mutex<FakeHub>>,
    server: ScriptedServer,
    revisions: usize,
}

impl Repository {
    /// Starts a hub that has revision 0.
    pub(super) async fn start(world: &mut World) -> Result<Self> {
        let host = world.host("hub").await?;
        let address = format!("{}:0", host.address);
        let hub = Arc::<Mutex<FakeHub>>::default();
        let served = hub.clone();
        let runtime = Handle::current();
        let server = host.open(move || {
            let start = ScriptedServer::start_at(&address, None, move |request| {
                ScriptedReply::Say(lock(&served).respond(request))
            });
            Ok(runtime.block_on(start))
        })?;
        let mut repository = Self {
            hub,
            server,
            revisions: 0,
        };
        repository.push();
        Ok(repository)
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}", self.server.address)
    }

    /// Moves the branch to the next revision.
    pub(super) fn push(&mut self) {
        let files = files(self.revisions).into_iter();
        lock(&self.hub).push(files.map(|(path, text)| (path, text.into_bytes())));
        self.revisions += 1;
    }
}

/// Returns the contents of a revision's files by their paths.
pub(super) fn files(revision: usize) -> BTreeMap<&'static str, String> {
    let weights = format!("weights {revision}\n").repeat(WEIGHTS_LINES);
    BTreeMap::from([
        (NUMBER_FILE, format!("{revision}\n")),
        (UNWANTED_FILE, weights.to_uppercase()),
        ("model.safetensors", weights),
    ])
}
