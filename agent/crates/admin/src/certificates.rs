//! The health check of the certificates in use, and the metric for their expiry.

use darter_common::readable::abbreviated_list;
use darter_config::validity::{self, CertificateValidity};
use darter_config::{Config, read_ca_certificates};
use darter_metrics::Metrics;

use darter_runtimes::possible_ca_copy_paths;

/// The certificates that this agent has loaded.
#[derive(Debug)]
pub struct Certificates {
    /// The validity period of each certificate in the configuration.
    periods: Vec<CertificateValidity>,
    /// docker and CRI-O may have copies of the CA with which the agent intercepts TLS
    /// (`hijack.cert`). These are the validity periods of the copies that differ from that CA. Like
    /// any certificate, such a copy is reported only if it is invalid or expires within 30 days.
    differing_ca_copies: Vec<CertificateValidity>,
    /// The cause and the remedy, if the name constraints of the agent's CA exclude some hosts whose
    /// TLS is to be intercepted.
    unsignable_hosts_problem: Option<String>,
}

impl Certificates {
    /// Reads the validity periods, and sets the expiry metric of each configured certificate.
    #[must_use]
    pub fn new(config: &Config, metrics: &Metrics) -> Self {
        let periods = config.certificate_validities();
        for period in &periods {
            metrics.set_certificate_expiry(&period.setting, period.expires_at_unix_seconds());
        }
        // A warning names the configuration key of its certificate. A copy has no such key, so its
        // warning shows this text instead.
        let setting = "the runtime's copy of hijack.cert, from `darter node configure`";
        let differing = possible_ca_copy_paths(config)
            .into_iter()
            .filter_map(|file| {
                let copy = read_ca_certificates(&file).ok()?;
                let (_, certificate) = x509_parser::parse_x509_certificate(copy.first()?).ok()?;
                let is_ca = certificate.is_ca();
                // `identity` has the certificates and the key with which the agent intercepts TLS.
                let differs = copy != config.hijack.identity.as_ref()?.chain;
                CertificateValidity::of_bundle(setting, &file, &copy).filter(|_| is_ca && differs)
            });
        Self {
            periods,
            differing_ca_copies: differing.collect(),
            unsignable_hosts_problem: config.hijack.unsignable_hosts_problem(),
        }
    }

    /// Returns the health check's result, or `None` if there is nothing to report. `Ok` has a
    /// warning, with which the check still passes. `Err` has the text of a failure.
    pub(super) fn warning_or_failure(&self) -> Option<Result<String, String>> {
        let expiry = self.check_expiry();
        match (&self.unsignable_hosts_problem, expiry) {
            (Some(problem), None | Some(Ok(_))) => Some(Err(problem.clone())),
            (_, expiry) => expiry,
        }
    }

    /// Returns `None` if all certificates are valid and none expires within 30 days. Returns `Err`
    /// if one is not valid now, or is so close to its expiry that its replacement is overdue (14
    /// days, or less for a short-lived certificate). Otherwise returns `Ok` with a warning.
    fn check_expiry(&self) -> Option<Result<String, String>> {
        let now = validity::unix_seconds_now();
        let has_warning = |period: &CertificateValidity| period.warning(now).is_some();
        // A copy that would cause a warning is read again, because `darter node configure` replaces
        // the copies without a restart of the agent.
        let copies = self
            .differing_ca_copies
            .iter()
            .filter(|copy| has_warning(copy));
        let copies = copies.filter_map(|copy| {
            CertificateValidity::of_bundle(
                &copy.setting,
                &copy.file,
                &read_ca_certificates(&copy.file).ok()?,
            )
        });
        let mut most_urgent_first: Vec<_> = self
            .periods
            .iter()
            .cloned()
            .chain(copies)
            .filter(has_warning)
            .collect();
        most_urgent_first.sort_by_key(|period| {
            (
                !period.is_invalid_or_overdue(now),
                period.expires_at_unix_seconds(),
            )
        });
        let warnings: Vec<_> = most_urgent_first
            .iter()
            .filter_map(|period| period.warning(now))
            .collect();
        Some(if most_urgent_first.first()?.is_invalid_or_overdue(now) {
            Err(abbreviated_list(&warnings))
        } else {
            Ok(format!("warning: {}", abbreviated_list(&warnings)))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_host_that_the_ca_excludes_is_not_intercepted_and_fails_the_check() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let [cert, key, config_file] =
            ["ca.crt", "ca.key", "config.yaml"].map(|name| directory.path().join(name));
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.name_constraints = Some(rcgen::NameConstraints {
            permitted_subtrees: vec![rcgen::GeneralSubtree::DnsName("a.example".to_owned())],
            excluded_subtrees: Vec::new(),
        });
        let key_pair = rcgen::KeyPair::generate()?;
        std::fs::write(&cert, params.self_signed(&key_pair)?.pem())?;
        std::fs::write(&key, key_pair.serialize_pem())?;
        std::fs::set_permissions(&key, PermissionsExt::from_mode(0o600))?;
        let settings = serde_json::json!({
            "cache": {"dir": directory.path().join("cache")},
            "hijack": {"cert": cert, "key": key, "hosts": ["a.example", "b.example"]},
        });
        std::fs::write(&config_file, settings.to_string())?;
        let config = Config::load(&config_file, std::iter::empty())?;
        let intercepted =
            Vec::from_iter(config.intercepted_hosts().iter().map(ToString::to_string));
        assert_eq!(intercepted, ["a.example"]);
        let check = Certificates::new(&config, &Metrics::default()).warning_or_failure();
        let failure = check.and_then(Result::err).unwrap_or_default();
        assert!(
            failure.contains("b.example") && failure.contains("gen-ca"),
            "{failure}"
        );
        Ok(())
    }

    #[test]
    fn an_expired_ca_shows_in_the_warnings_the_check_and_the_metric() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let [ca, config_file] = ["ca.crt", "config.yaml"].map(|name| directory.path().join(name));
        let mut params = rcgen::CertificateParams::default();
        params.not_after = rcgen::date_time_ymd(2001, 1, 1);
        std::fs::write(&ca, params.self_signed(&rcgen::KeyPair::generate()?)?.pem())?;
        let settings = serde_json::json!({
            "cache": {"dir": directory.path().join("cache")},
            "registries": {"a.example": {"ca_file": ca}},
        });
        std::fs::write(&config_file, settings.to_string())?;
        let config = Config::load(&config_file, std::iter::empty())?;
        let metrics = Metrics::default();
        let check = Certificates::new(&config, &metrics).warning_or_failure();
        let failure = check.and_then(Result::err).unwrap_or_default();
        assert!(failure.contains("expired") && config.warnings.contains(&failure));
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, metrics.exposition())?;
        // The value is 2001-01-01 in Unix seconds.
        assert!(text.contains("a.example.ca_file\"} 978307200"), "{text}");
        Ok(())
    }
}
