//! Answers the questions of other members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use darter_swarm::times;
use darter_swarm::wire::{AnswerFrame, EncodedQuestion};
use darter_tracker::NodeId;
use darter_transport::{NetError, PeerStream, decode};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::question::{IfAbandoned, Question};

const KEEPALIVE_INTERVAL: Duration = times::BACKOFF;

type Responding = BoxFuture<'static, Result<(), NetError>>;
type Answerer =
    Box<dyn Fn(NodeId, &[u8], PeerStream) -> Result<Responding, NetError> + Send + Sync>;

/// The function that answers each question. It gets its owner, the authenticated asker and the
/// question. Registering a name twice panics.
#[derive(Default)]
pub struct Answerers(BTreeMap<&'static str, Answerer>);

impl Answerers {
    /// Registers the function for a question with one answer.
    pub fn register<S, Q, F>(&mut self, owner: &Arc<S>, answer: fn(Arc<S>, NodeId, Q) -> F)
    where
        S: Send + Sync + 'static,
        Q: Question,
        F: Future<Output = Q::Answer> + Send + 'static,
    {
        let owner = owner.clone();
        self.insert(move |asker, question: Q, _| {
            answer(owner.clone(), asker, question).map(AnswerFrame::Answer)
        });
    }

    /// Registers a function that sends any number of answers. The series ends when it returns.
    pub fn register_series<S, Q, F>(
        &mut self,
        owner: &Arc<S>,
        answer: fn(Arc<S>, Q, AnswerSender<Q>) -> F,
    ) where
        S: Send + Sync + 'static,
        Q: Question,
        F: Future<Output = ()> + Send + 'static,
    {
        let owner = owner.clone();
        self.insert(move |_, question: Q, sender| {
            answer(owner.clone(), question, sender).map(|()| AnswerFrame::End)
        });
    }

    /// Registers `work`, which returns the last frame of the response.
    fn insert<Q, F>(
        &mut self,
        work: impl Fn(NodeId, Q, AnswerSender<Q>) -> F + Send + Sync + 'static,
    ) where
        Q: Question,
        F: Future<Output = AnswerFrame<Q::Answer>> + Send + 'static,
    {
        let answerer: Answerer = Box::new(move |asker, body, stream| {
            let (sender, series) = mpsc::channel(1);
            let work = work(asker, decode(body)?, AnswerSender(sender)).boxed();
            Ok(respond::<Q>(stream, series, work).boxed())
        });
        let replaced = self.0.insert(Q::NAME, answerer);
        assert!(replaced.is_none(), "{} has two answerers", Q::NAME);
    }

    /// Answers a question, or ends the stream if the question is unknown.
    pub(crate) async fn answer(
        &self,
        asker: NodeId,
        question: EncodedQuestion,
        stream: PeerStream,
    ) -> Result<(), NetError> {
        let Some(answerer) = self.0.get(question.name.as_str()) else {
            return Ok(());
        };
        let responding = answerer(asker, &question.body, stream)?;
        drop(question);
        responding.await
    }
}

/// Sends the answers of a series.
pub struct AnswerSender<Q: Question>(mpsc::Sender<Q::Answer>);

impl<Q: Question> AnswerSender<Q> {
    /// Sends an answer, at the pace at which the asker reads. Does nothing if the asker has left.
    pub async fn send(&self, answer: Q::Answer) {
        let _ = self.0.send(answer).await;
    }

    /// Sends each of `answers`.
    pub async fn send_all(&self, answers: Vec<Q::Answer>) {
        for answer in answers {
            self.send(answer).await;
        }
    }
}

async fn respond<Q: Question>(
    mut stream: PeerStream,
    mut series: mpsc::Receiver<Q::Answer>,
    work: BoxFuture<'static, AnswerFrame<Q::Answer>>,
) -> Result<(), NetError> {
    let (last_sender, mut last) = oneshot::channel();
    let work = work.map(|frame| drop(last_sender.send(frame)));
    // Sending is a future of its own, so that the work goes on during a send, and the end of the
    // work does not cancel a half-sent frame.
    let send = async move {
        loop {
            let frame = tokio::select! {
                biased;
                Some(answer) = series.recv() => AnswerFrame::Answer(answer),
                Ok(frame) = &mut last => return stream.send_last(&frame).await,
                () = sleep(KEEPALIVE_INTERVAL) => AnswerFrame::Working,
            };
            stream.send(&frame).await?;
        }
    };
    match Q::IF_ABANDONED {
        IfAbandoned::Finish => tokio::join!(work, send).1,
        IfAbandoned::Cancel => tokio::try_join!(work.map(Ok), send).map(drop),
    }
}
