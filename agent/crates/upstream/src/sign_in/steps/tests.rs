//! The cases of signing in, as tables.

#![allow(clippy::unwrap_used, clippy::panic)]

use http::HeaderValue;

use super::Next::{Return, ReturnPrevious};
use super::Outcome::{Failed, NotSent};
use super::SentAuthorization::{Nothing, Password, Token};
use super::Step::{FetchChallengeForClient, FetchRootChallenge, RetryWithoutToken, Send};
use super::*;
use crate::auth::Secret;

const CLIENT: CredentialKind = delegated(Owner::Client, true);
const CLIENT_WITH_HEADERS: CredentialKind = delegated(Owner::ClientWithHeaders, true);
const CLIENT_WITHOUT_PASSWORD: CredentialKind = delegated(Owner::Client, false);
const NODE: CredentialKind = delegated(Owner::Node, true);
const PROVIDER: CredentialKind = delegated(Owner::CredentialProvider, true);

const WITH_DELEGATED_PASSWORD: &[CredentialKind] = &[CLIENT, CLIENT_WITH_HEADERS, NODE, PROVIDER];
const OTHERS: &[CredentialKind] = &[
    CredentialKind::Anonymous,
    CredentialKind::File,
    CLIENT_WITHOUT_PASSWORD,
];
const ALL: &[CredentialKind] = &[
    CLIENT,
    CLIENT_WITH_HEADERS,
    NODE,
    PROVIDER,
    CredentialKind::Anonymous,
    CredentialKind::File,
    CLIENT_WITHOUT_PASSWORD,
];

const fn delegated(owner: Owner, has_password: bool) -> CredentialKind {
    CredentialKind::Delegated {
        owner,
        has_password,
    }
}

fn status(code: u16) -> Outcome {
    Outcome::Status(StatusCode::from_u16(code).unwrap())
}

fn sign_in(rejected: SentAuthorization) -> Step {
    Step::SignIn { rejected }
}

/// Asserts that a read takes exactly these steps if they have these outcomes, and ends with `end`.
#[track_caller]
fn assert_read(signers: &[CredentialKind], steps: &[(Step, Outcome)], end: Next) {
    for &signer in signers {
        for (index, &(step, outcome)) in steps.iter().enumerate() {
            let expected = steps
                .get(index + 1)
                .map_or(end, |(next, _)| Next::Take(*next));
            assert_eq!(
                next_step(signer, step, outcome),
                expected,
                "{signer:?} {steps:?}"
            );
        }
    }
}

#[test]
fn a_response_to_accepted_credentials_is_final() {
    for sent in [Password, Token] {
        for outcome in [
            status(200),
            status(307),
            status(404),
            status(429),
            status(503),
            Failed,
        ] {
            assert_read(ALL, &[(Send(sent), outcome)], Return);
        }
    }
    assert_read(ALL, &[(Send(Password), status(403))], Return);
}

#[test]
fn a_challenge_is_answered_once() {
    for sent in [Nothing, Password, Token] {
        for outcome in [status(200), status(401), status(403), status(503), Failed] {
            assert_read(
                ALL,
                &[(Send(sent), status(401)), (sign_in(sent), outcome)],
                Return,
            );
        }
    }
}

#[test]
fn refused_credentials_get_a_challenge_that_is_not_about_a_token() {
    for sent in [Nothing, Password] {
        let steps = [(Send(sent), status(401)), (sign_in(sent), NotSent)];
        assert_read(ALL, &steps, ReturnPrevious);
    }
    let steps = [
        (Send(Token), status(401)),
        (sign_in(Token), NotSent),
        (FetchChallengeForClient, status(401)),
    ];
    assert_read(ALL, &steps, Return);
}

#[test]
fn a_token_that_is_refused_without_a_challenge_is_replaced() {
    for code in [400, 403] {
        let refused = (Send(Token), status(code));
        let steps = [
            refused,
            (RetryWithoutToken, status(401)),
            (sign_in(Nothing), status(200)),
        ];
        assert_read(ALL, &steps, Return);
        assert_read(OTHERS, &[refused, (RetryWithoutToken, status(403))], Return);
        let steps = [
            refused,
            (RetryWithoutToken, status(403)),
            (FetchRootChallenge, status(401)),
            (sign_in(Nothing), status(200)),
        ];
        assert_read(WITH_DELEGATED_PASSWORD, &steps, Return);
    }
}

#[test]
fn an_outage_does_not_hide_a_refusal() {
    for outcome in [status(429), status(500), Failed] {
        let steps = [(Send(Token), status(403)), (RetryWithoutToken, outcome)];
        assert_read(ALL, &steps, ReturnPrevious);
    }
}

#[test]
fn a_delegated_password_is_offered_at_the_root() {
    let hidden = (Send(Nothing), status(404));
    let steps = [
        hidden,
        (FetchRootChallenge, status(401)),
        (sign_in(Nothing), status(200)),
    ];
    assert_read(WITH_DELEGATED_PASSWORD, &steps, Return);
    for outcome in [status(200), status(503), NotSent] {
        assert_read(
            WITH_DELEGATED_PASSWORD,
            &[hidden, (FetchRootChallenge, outcome)],
            ReturnPrevious,
        );
    }
    assert_read(
        WITH_DELEGATED_PASSWORD,
        &[hidden, (FetchRootChallenge, Failed)],
        Return,
    );
    assert_read(OTHERS, &[hidden], Return);
    assert_read(ALL, &[(Send(Nothing), status(503))], Return);
}

#[test]
fn only_a_client_signs_in_after_an_anonymous_success() {
    let public = (Send(Nothing), status(200));
    let steps = [
        public,
        (FetchRootChallenge, status(401)),
        (sign_in(Nothing), status(200)),
    ];
    assert_read(&[CLIENT, CLIENT_WITH_HEADERS], &steps, Return);
    assert_read(&[NODE, PROVIDER], &[public], Return);
    assert_read(OTHERS, &[public], Return);
}

#[test]
fn every_read_ends_within_four_steps_and_signs_in_at_most_once() {
    let statuses = [200, 307, 400, 401, 403, 404, 429, 500].map(status);
    let outcomes = [&statuses[..], &[NotSent, Failed]].concat();
    for &signer in ALL {
        let mut open = vec![vec![Send(Nothing)], vec![Send(Password)], vec![Send(Token)]];
        while let Some(steps) = open.pop() {
            let sign_ins = steps
                .iter()
                .filter(|step| matches!(step, Step::SignIn { .. }));
            assert!(
                steps.len() <= 4 && sign_ins.count() <= 1,
                "{signer:?} {steps:?}"
            );
            for &outcome in &outcomes {
                if let Next::Take(next) = next_step(signer, *steps.last().unwrap(), outcome) {
                    open.push([&steps[..], &[next]].concat());
                }
            }
        }
    }
}

#[test]
fn only_a_manifest_makes_a_session_sign_in_anew() {
    let requested_at = Instant::now();
    let secret = Secret::new(HeaderValue::from_static("s"));
    let password = AcceptedAuthorization::Password(secret.clone());
    let token = AcceptedAuthorization::Token {
        token: secret,
        requested_at,
    };
    for (signer, cached, age_seconds, for_manifest) in [
        (CLIENT, &token, 9, Reuse::Send),
        (CLIENT, &token, 10, Reuse::SignInWithoutDiscarding),
        (NODE, &token, 10, Reuse::SignInWithoutDiscarding),
        (PROVIDER, &token, 10, Reuse::SignInWithoutDiscarding),
        (CredentialKind::File, &token, 9, Reuse::Send),
        (
            CredentialKind::File,
            &token,
            10,
            Reuse::SignInWithoutDiscarding,
        ),
        (CLIENT, &password, 3600, Reuse::Send),
        (NODE, &password, 3600, Reuse::Send),
        (CredentialKind::File, &password, 0, Reuse::Discard),
    ] {
        let now = requested_at + Duration::from_secs(age_seconds);
        assert_eq!(
            decide_reuse(signer, true, cached, now),
            for_manifest,
            "{signer:?} {cached:?}"
        );
        assert_eq!(decide_reuse(signer, false, cached, now), Reuse::Send);
    }
}

#[test]
fn only_stored_passwords_are_locked_out() {
    for (signer, seconds) in [
        (CredentialKind::File, Some(300)),
        (NODE, Some(30)),
        (PROVIDER, None),
        (CLIENT, None),
        (CLIENT_WITH_HEADERS, None),
        (CredentialKind::Anonymous, None),
    ] {
        assert_eq!(
            signer.lockout_duration(),
            seconds.map(Duration::from_secs),
            "{signer:?}"
        );
    }
}
