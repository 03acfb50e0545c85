//! The twin test: darter is never worse than no darter. Each conversation is played twice in the
//! same seeded world, straight at the sources and through real agents. `docs/dev/twin.md` is the
//! manual.
//!
//! - A seed stands for a [`script`]: a [`layout`] of sources, the agents' [`settings`] and
//!   [`sizes`], and steps.
//! - The steps change the [`world`], with its [`users`] and [`content`], which [`sources`] serve.
//!   The [`provider`] gives each node its passwords.
//! - [`clients`] talk over a [`wire`], to the [`cluster`] or [`direct`], and may meet a
//!   [`hiccup`] or a [`letdown`]. [`scenes`] checks them against recordings.
//! - [`play`] takes the steps under a virtual [`clock`], and keeps a [`journal`] and a [`tally`].
//! - The [`oracle`] judges. Unless its finding is [`known`], [`shrink`] shortens the script.
//!
//! | to add | change |
//! |---|---|
//! | a change of the world | `Change` in `world.rs`, and `script/draw.rs` |
//! | a fixed sequence of steps | `Drill` in `script/draw/drills.rs`, or `script/draw/clouds.rs` |
//! | a sign-in style | `SignIn` in `layout.rs`, `Desk::admit` in `sources.rs`, and `clients.rs` |
//! | a setting | `settings.rs` |
//! | a client | a recording in `chaos-tests/recordings`, `clients/habits.rs` and `script/draw.rs` |
//!
//! A change to what is drawn gives each seed another script, so update the seed of any failure
//! that `known.rs` lists.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod clients;
mod clock;
mod cluster;
mod content;
mod direct;
mod hiccup;
#[path = "../common/in_process.rs"]
mod in_process;
mod journal;
mod known;
mod layout;
mod letdown;
mod oracle;
mod play;
mod provider;
mod scenes;
mod script;
mod settings;
mod shrink;
mod sizes;
mod sources;
mod tally;
mod users;
mod wire;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use std::time::Instant;
use std::{env, fmt, thread};

use known::KNOWN_FAILURES;
use script::Script;
use shrink::Witness;
use tally::Tally;

/// The number of conversations in a full run.
const CONVERSATIONS: usize = 3600;

/// The number of conversations outside CI.
const SHORT_CONVERSATIONS: usize = 400;

/// A world waits for other threads and for `darter get`, so more run at once than there are cores.
const WORLDS_PER_CORE: usize = 2;

#[test]
fn every_conversation_is_as_good_as_its_twin() {
    let plan = RunPlan::from_environment();
    let began = Instant::now();
    let run = Mutex::new(TwinRun::default());
    let scripts = Mutex::new(plan.scripts());
    thread::scope(|scope| {
        for _ in 0..plan.threads {
            scope.spawn(|| {
                while plan.is_survey || run.lock().unwrap().failures.is_empty() {
                    let Some(script) = scripts.lock().unwrap().next() else {
                        break;
                    };
                    let _seed = SeedOnPanic(script.seed);
                    let report = play::play(&script);
                    run.lock().unwrap().add(&script, &report);
                }
            });
        }
    });
    let TwinRun { tally, failures } = run.into_inner().unwrap();
    let count = tally.conversations;
    let seconds = began.elapsed().as_secs_f64();
    println!("{count} conversations in {seconds:.0} s, of which\n{tally}");
    for (class, (seeds, _)) in &failures {
        println!("{class} with the seeds {:?}", &seeds[..seeds.len().min(10)]);
    }
    let count_of_classes = failures.len();
    for (class, (_, witness)) in failures {
        if class.contains(&plan.shrunk) {
            println!("\n{}", witness.shrink());
        } else {
            println!("\n{witness}");
        }
    }
    assert_eq!(
        count_of_classes, 0,
        "the classes of failure are listed above"
    );
    if plan.is_full() || plan.first_seed == 0 && plan.conversations >= SHORT_CONVERSATIONS {
        assert_eq!(tally.missed_large_cases(), [""; 0]);
    }
    if plan.is_full() {
        assert_eq!(tally.gaps(), [""; 0]);
    }
}

/// The extent of a run. `docs/dev/twin.md` lists the variables.
struct RunPlan {
    first_seed: u64,
    conversations: usize,
    threads: usize,
    /// Whether the run goes on after a failure.
    is_survey: bool,
    /// Failures are shrunk if their class contains this.
    shrunk: String,
}

impl RunPlan {
    fn from_environment() -> Self {
        let number = |name| env::var(name).ok().map(|it| it.parse::<usize>().unwrap());
        let seed = number("DARTER_SEED");
        let survey = env::var("DARTER_SURVEY").ok();
        let default = match seed {
            Some(_) => 1,
            None if darter_testing::is_long_run() => CONVERSATIONS,
            None => SHORT_CONVERSATIONS,
        };
        let conversations = number("DARTER_CONVERSATIONS").unwrap_or(default);
        let cores = thread::available_parallelism().map_or(1, usize::from);
        Self {
            first_seed: seed.unwrap_or(0) as u64,
            conversations,
            threads: conversations.min(cores * WORLDS_PER_CORE),
            is_survey: survey.is_some(),
            shrunk: survey.unwrap_or_default(),
        }
    }

    /// Returns whether the run is long enough to meet every kind of conversation.
    fn is_full(&self) -> bool {
        self.conversations >= CONVERSATIONS
    }

    fn seeds(&self) -> impl Iterator<Item = u64> + use<> {
        let known = KNOWN_FAILURES.iter().filter(|_| self.is_full());
        let known: BTreeSet<_> = known.map(|known| known.seed).collect();
        let others = (self.first_seed..).filter({
            let known = known.clone();
            move |seed| !known.contains(seed)
        });
        known.into_iter().chain(others)
    }

    /// Returns the scripts of the run, which are the same on every machine.
    fn scripts(&self) -> impl Iterator<Item = Script> + use<> {
        self.seeds().scan(self.conversations, |missing, seed| {
            let script = (*missing > 0).then(|| Script::draw(seed))?;
            *missing = missing.saturating_sub(script.conversations());
            Some(script)
        })
    }
}

#[derive(Default)]
struct TwinRun {
    tally: Tally,
    /// The seeds that show each class of failure, and its first witness.
    failures: BTreeMap<String, (Vec<u64>, Witness)>,
}

impl TwinRun {
    fn add(&mut self, script: &Script, report: &play::PlayReport) {
        self.tally.add(&report.tally);
        for finding in &report.findings {
            let witness = || Witness {
                class: finding.class.clone(),
                script: script.clone(),
                report: report.clone(),
            };
            let entry = self.failures.entry(finding.class.clone());
            let (seeds, _) = entry.or_insert_with(|| (Vec::new(), witness()));
            if seeds.last() != Some(&script.seed) {
                // A survey takes long.
                println!("seed {} fails with {}", script.seed, finding.class);
                seeds.push(script.seed);
            }
        }
    }
}

impl fmt::Display for Witness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut findings = self.report.findings.iter();
        let finding = findings.find(|it| it.class == self.class).unwrap();
        writeln!(f, "DARTER_SEED={} fails with {finding}", self.script.seed)?;
        writeln!(f, "The shortest script that shows it:\n{}", self.script)?;
        write!(f, "Its journal:\n{}", self.report.journal.text())
    }
}

/// Names the seed if the test itself panics in its world.
struct SeedOnPanic(u64);

impl Drop for SeedOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            println!("DARTER_SEED={} panics", self.0);
        }
    }
}
