//! Gets one file: through the agent while that helps, then from its source, from the byte where it is.

use std::time::Duration;

use darter_upstream::{FileVersion, Upstream, content_length, content_range};
use http::header::{AUTHORIZATION, HeaderMap, HeaderValue, IF_RANGE, RANGE};
use http::{Response, StatusCode, Uri};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::time::{Instant, sleep, timeout};

use super::ask::{Trouble, Way};
use super::check::Expected;
use super::limit::Limits;
use super::options::Options;
use super::output::{OutputError, Sink, Target};
use super::progress::Meter;
use super::share::Shares;

/// How often in a row a source may fail without a byte that is new. A source that is there, and busy or restarting, gets half a
/// minute.
const TRIES_MAX: u32 = 5;

/// The pause after the first failure; each next one is twice as long.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The time over which the agent must not be slower than `--minrate`; what the disk and limits take does not count.
const SLOW_AFTER: Duration = Duration::from_secs(5);

/// Why a file did not come through the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Straight {
    /// The caller wants it so.
    Asked,
    /// There is no agent, as he says.
    NoAgent,
    /// The agent is not there.
    Unreached,
    /// It had no file to give.
    Refused,
    /// It stopped in the middle.
    Broken,
    /// It gave another file than the expected one.
    Wrong,
}

/// What happens on the way, for whoever tells it.
#[derive(Debug)]
pub(super) enum Event<'a> {
    /// The file comes through the agent at this address.
    Agent(&'a str),
    /// The agent does not help, or not any more.
    Left(Straight, &'a Trouble),
    /// The source is asked.
    Source,
    /// What was there is of another version, or of none that can be told.
    Anew,
    /// It goes on behind so many bytes.
    GoneOn(u64),
    /// The source failed, and is asked again.
    Again(&'a Trouble),
}

/// A file that stands under its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Got {
    pub(super) bytes: u64,
    /// Why the agent had no part in it, or not all; none if it had.
    pub(super) straight: Option<Straight>,
}

/// Why there is no file.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Output(#[from] OutputError),
    /// The source did not give it.
    #[error("{trouble}")]
    Source {
        straight: Straight,
        trouble: Trouble,
    },
    /// The agent did not, and the source was not to be asked.
    #[error("{why}, and --notbs forbids to ask the source")]
    Forbidden { straight: Straight, why: String },
}

/// All that a transfer is made with.
pub(super) struct Transfer<'a> {
    pub(super) url: &'a Uri,
    pub(super) headers: HeaderMap,
    /// By which a part that was left is found again.
    pub(super) identity: String,
    pub(super) target: &'a Target,
    pub(super) options: &'a Options,
    /// What the file has to hash to.
    pub(super) expected: &'a [Expected],
    /// The agent's address, or why there is none.
    pub(super) agent: Result<&'a str, Straight>,
    pub(super) upstream: &'a Upstream,
    pub(super) limits: &'a mut Limits,
    pub(super) meter: &'a Meter,
    pub(super) tell: &'a (dyn Fn(&Event<'_>) + Sync),
}

impl Transfer<'_> {
    /// Gets the file.
    pub(super) async fn run(mut self) -> Result<Got, Failure> {
        let expected = self.expected;
        let mut sink = Sink::open(self.target, &self.identity, expected)?;
        let (straight, why) = match self.agent {
            Err(straight) => (straight, "the agent is not to be asked".to_owned()),
            Ok(address) => match self.through_agent(address, &mut sink).await {
                Ok(()) => match sink.publish().await {
                    Ok(bytes) => {
                        return Ok(Got {
                            bytes,
                            straight: None,
                        });
                    }
                    Err(OutputError::Wrong(wrong)) if !self.options.notbs => {
                        // The source may have another file by now than the agent, or the caller is wrong.
                        let trouble = Trouble::Output(wrong.into());
                        (self.tell)(&Event::Left(Straight::Wrong, &trouble));
                        sink = Sink::open(self.target, &self.identity, expected)?;
                        (Straight::Wrong, String::new())
                    }
                    Err(error) => return Err(error.into()),
                },
                Err((_, Trouble::Output(error))) => return Err(error.into()),
                Err((
                    straight,
                    trouble @ Trouble::Status {
                        by_source: true, ..
                    },
                )) if !self.options.notbs && !is_signed(&self.headers) => {
                    return Err(Failure::Source { straight, trouble });
                }
                Err((straight, trouble)) => {
                    (self.tell)(&Event::Left(straight, &trouble));
                    (straight, trouble.to_string())
                }
            },
        };
        if self.options.notbs {
            return Err(Failure::Forbidden { straight, why });
        }
        (self.tell)(&Event::Source);
        match self.past_agent(&mut sink).await {
            Ok(()) => Ok(Got {
                bytes: sink.publish().await?,
                straight: Some(straight),
            }),
            Err(Trouble::Output(error)) => Err(error.into()),
            Err(trouble) => Err(Failure::Source { straight, trouble }),
        }
    }

    async fn through_agent(
        &mut self,
        address: &str,
        sink: &mut Sink,
    ) -> Result<(), (Straight, Trouble)> {
        let way = Way::Agent(address);
        let mut answer = self.begin(way, sink).await;
        if let Err(Trouble::Changed) = answer {
            answer = self.begin(way, sink).await;
        }
        let answer = answer.map_err(|trouble| match trouble {
            Trouble::Status { .. } => (Straight::Refused, trouble),
            trouble => (Straight::Unreached, trouble),
        })?;
        (self.tell)(&Event::Agent(address));
        let (shares, meter) = (Shares::of(address, answer.headers()), self.meter);
        let read = tokio::select! {
            read = self.read(way, answer, sink) => read,
            never = Shares::watch(shares.as_ref(), meter) => match never {},
        };
        Shares::look(shares.as_ref(), meter).await;
        read.map_err(|trouble| (Straight::Broken, trouble))
    }

    async fn past_agent(&mut self, sink: &mut Sink) -> Result<(), Trouble> {
        let way = Way::Source(self.upstream);
        let (mut tries, mut furthest, mut answered) = (0, sink.position(), false);
        loop {
            let trouble = match self.begin(way, sink).await {
                Ok(answer) => {
                    answered = true;
                    match self.read(way, answer, sink).await {
                        Ok(()) => return Ok(()),
                        Err(trouble) => trouble,
                    }
                }
                Err(trouble) => trouble,
            };
            if sink.position() > furthest {
                (tries, furthest) = (0, sink.position());
            }
            tries += 1;
            // Who has never given a byte is not waited for.
            let hopeless = match &trouble {
                Trouble::Output(_) => true,
                Trouble::Changed => false,
                Trouble::Status { status, .. } => !is_passing(*status) || !answered,
                _ => !answered,
            };
            if hopeless || tries > TRIES_MAX {
                return Err(trouble);
            }
            if !matches!(trouble, Trouble::Changed) {
                (self.tell)(&Event::Again(&trouble));
                sleep(RETRY_PAUSE * 2_u32.pow(tries - 1)).await;
            }
        }
    }

    /// Asks for what is missing, and prepares the file for the answer.
    async fn begin(
        &mut self,
        way: Way<'_>,
        sink: &mut Sink,
    ) -> Result<Response<Incoming>, Trouble> {
        let held = sink
            .held()
            .map(|(position, version)| (position, version.clone()));
        let mut headers = self.headers.clone();
        if let Some((position, version)) = &held {
            headers.extend(
                HeaderValue::try_from(format!("bytes={position}-"))
                    .ok()
                    .map(|range| (RANGE, range)),
            );
            headers.insert(IF_RANGE, version.value().clone());
        }
        let answer = way.ask(self.url, headers, self.options).await?;
        let said = answer.headers();
        match (answer.status(), held) {
            (StatusCode::PARTIAL_CONTENT, Some((position, version)))
                if continues(said, position, &version, sink) =>
            {
                sink.go_on(position).await?;
                self.meter.place(position, sink.length().unwrap_or(0), true);
                (self.tell)(&Event::GoneOn(position));
            }
            (StatusCode::PARTIAL_CONTENT | StatusCode::RANGE_NOT_SATISFIABLE, Some(_)) => {
                sink.forget();
                return Err(Trouble::Changed);
            }
            (StatusCode::OK | StatusCode::NON_AUTHORITATIVE_INFORMATION, _) => {
                if sink.position() > 0 {
                    (self.tell)(&Event::Anew);
                }
                let length = content_length(said).ok().flatten();
                let version = FileVersion::of(said);
                let kept = version.is_some();
                sink.begin(version, length).await?;
                self.meter.place(0, length.unwrap_or(0), kept);
            }
            _ => return Err(way.refusal(self.url, answer).await),
        }
        Ok(answer)
    }

    /// Writes the answer's body as it comes.
    async fn read(
        &mut self,
        way: Way<'_>,
        mut answer: Response<Incoming>,
        sink: &mut Sink,
    ) -> Result<(), Trouble> {
        let who = || way.who(self.url);
        let (mut bytes, mut waited) = (0, Duration::ZERO);
        loop {
            let asked = Instant::now();
            let frame = timeout(way.pause_max(), answer.body_mut().frame()).await;
            let frame = match frame {
                Err(_) => return Err(Trouble::paused(&who(), way.pause_max())),
                Ok(None) => return Ok(()),
                Ok(Some(Err(_))) => {
                    return Err(Trouble::Broken(format!(
                        "the answer of {} broke off",
                        who()
                    )));
                }
                // Trailers are none of the file's bytes.
                Ok(Some(Ok(frame))) => frame.into_data().unwrap_or_default(),
            };
            waited += asked.elapsed();
            bytes += frame.len() as u64;
            self.meter.add(frame.len());
            let length = frame.len();
            sink.write(frame).await?;
            self.limits.pass(length).await;
            if waited >= SLOW_AFTER {
                let wanted = self.options.minrate.unwrap_or(0) as f64 * waited.as_secs_f64();
                if matches!(way, Way::Agent(_)) && (bytes as f64) < wanted {
                    return Err(Trouble::Broken(format!(
                        "{} was slower than --minrate",
                        who()
                    )));
                }
                (bytes, waited) = (0, Duration::ZERO);
            }
        }
    }
}

/// Whether a partial answer is the rest of what is held.
fn continues(said: &HeaderMap, position: u64, version: &FileVersion, sink: &Sink) -> bool {
    let Some((range, total)) = content_range(said) else {
        return false;
    };
    // A date need not be repeated here (RFC 9110, 15.3.7).
    let same = match version {
        FileVersion::Tag(_) | FileVersion::Fixed(_) => version.is_of(said),
        FileVersion::Modified(_) => {
            version.is_of(said) || !said.contains_key(http::header::LAST_MODIFIED)
        }
    };
    same && range == (position..total) && sink.length().is_none_or(|length| length == total)
}

/// Whether the caller has signed which bytes he wants, as Azure's storage has it. An agent asks for others first, and what it is refused
/// says nothing about his request then.
fn is_signed(headers: &HeaderMap) -> bool {
    let scheme = headers
        .get(AUTHORIZATION)
        .and_then(|value| value.as_bytes().get(.."SharedKey".len()));
    scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"SharedKey"))
}

/// Whether a status may be another one in a moment.
fn is_passing(status: StatusCode) -> bool {
    status.is_server_error()
        || matches!(
            status,
            StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT
        )
}
