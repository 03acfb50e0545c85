//! Recognises the query parameters of signed URLs. They are credentials and do not identify the
//! file.
//!
//! The agent still checks the client's access at the upstream with the full URL, so an expired
//! signature grants no access.

/// A URL signing scheme.
struct SigningScheme {
    /// A URL uses this scheme if it has all of these parameters.
    required: &'static [&'static str],
    /// Parameters that belong to the signature.
    names: &'static [&'static str],
    /// Parameters with this prefix also belong to the signature.
    prefix: Option<&'static str>,
}

/// The schemes of S3 and Google Cloud Storage (versions 4 and 2), CloudFront, and Azure's shared
/// access signatures, in lower case.
const SCHEMES: [SigningScheme; 5] = [
    SigningScheme {
        required: &["x-amz-signature", "x-amz-date"],
        names: &[],
        prefix: Some("x-amz-"),
    },
    SigningScheme {
        required: &["x-goog-signature", "x-goog-date"],
        names: &[],
        prefix: Some("x-goog-"),
    },
    SigningScheme {
        required: &["signature", "expires"],
        names: &[
            "signature",
            "expires",
            "awsaccesskeyid",
            "googleaccessid",
            "key-pair-id",
        ],
        prefix: None,
    },
    SigningScheme {
        required: &["signature", "policy", "key-pair-id"],
        names: &["signature", "policy", "key-pair-id", "expires"],
        prefix: None,
    },
    SigningScheme {
        required: &["sig", "sv", "sr"],
        names: &[
            "sig", "sv", "sr", "sp", "st", "se", "sip", "spr", "si", "sdd", "skoid", "sktid",
            "skt", "ske", "sks", "skv", "saoid", "suoid", "scid",
        ],
        prefix: None,
    },
];

/// Returns whether the parameter `name` belongs to the signature of a URL that has the parameters
/// `all`.
pub(crate) fn is_signature_parameter<'a>(
    all: impl Iterator<Item = &'a str> + Clone,
    name: &str,
) -> bool {
    let has = |parameter: &&str| all.clone().any(|name| name.eq_ignore_ascii_case(parameter));
    let name = name.to_ascii_lowercase();
    SCHEMES
        .iter()
        .filter(|scheme| scheme.required.iter().all(has))
        .any(|scheme| {
            scheme.names.contains(&name.as_str())
                || scheme.prefix.is_some_and(|prefix| name.starts_with(prefix))
        })
}

/// Returns whether a URL's query has a signature, which makes the URL a credential.
#[must_use]
pub fn has_signature(query: &str) -> bool {
    let names = query.split('&').filter_map(|pair| pair.split('=').next());
    names
        .clone()
        .any(|name| is_signature_parameter(names.clone(), name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_signature_parameters_are_removed() {
        for (query, left) in [
            (
                "X-Amz-Algorithm=a&X-Amz-Credential=b&X-Amz-Date=c&X-Amz-Signature=d&versionId=1",
                "versionId",
            ),
            (
                "AWSAccessKeyId=a&Signature=b&Expires=1&response-content-type=x",
                "response-content-type",
            ),
            (
                "X-Goog-Date=a&X-Goog-Signature=b&generation=7",
                "generation",
            ),
            ("Policy=a&Signature=b&Key-Pair-Id=c&size=large", "size"),
            ("sv=2022&sr=b&sp=r&se=x&sig=y&snapshot=z", "snapshot"),
            // These are incomplete, so they could mean anything.
            ("Signature=1", "Signature"),
            ("sig=1&sv=2", "sig sv"),
            ("X-Amz-Date=1", "X-Amz-Date"),
        ] {
            let names = query
                .split('&')
                .map(|pair| pair.split('=').next().unwrap_or_default());
            let kept: Vec<&str> = names
                .clone()
                .filter(|name| !is_signature_parameter(names.clone(), name))
                .collect();
            assert_eq!(kept.join(" "), left, "{query}");
        }
    }
}
