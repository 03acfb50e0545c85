//! Recognises the query parameters of signed URLs. They are credentials and do not identify the
//! file, so the agent can leave them out when it names the file's task.
//!
//! The agent still checks the client's access at the upstream with the full URL, so an expired
//! signature grants no access.

/// A URL signing scheme.
struct SigningScheme {
    /// A URL uses this scheme if it has all of these parameters.
    required_parameters: &'static [&'static str],
    signature_parameters: &'static [&'static str],
}

/// The schemes, with their parameters in lower case. In order, they are: S3's version 4; Google
/// Cloud Storage's version 4; version 2 of both, which also fits CloudFront's canned policy;
/// CloudFront's custom policy; and Azure's shared access signatures, to which GitHub adds `jwt`.
const SCHEMES: [SigningScheme; 5] = [
    SigningScheme {
        required_parameters: &["x-amz-signature", "x-amz-date"],
        signature_parameters: &[
            "x-amz-algorithm",
            "x-amz-content-sha256",
            "x-amz-credential",
            "x-amz-date",
            "x-amz-expires",
            "x-amz-region-set",
            "x-amz-s3session-token",
            "x-amz-security-token",
            "x-amz-signature",
            "x-amz-signedheaders",
        ],
    },
    SigningScheme {
        required_parameters: &["x-goog-signature", "x-goog-date"],
        signature_parameters: &[
            "x-goog-algorithm",
            "x-goog-credential",
            "x-goog-date",
            "x-goog-expires",
            "x-goog-signature",
            "x-goog-signedheaders",
        ],
    },
    SigningScheme {
        required_parameters: &["signature", "expires"],
        signature_parameters: &[
            "signature",
            "expires",
            "awsaccesskeyid",
            "googleaccessid",
            "x-amz-security-token",
            "key-pair-id",
        ],
    },
    SigningScheme {
        required_parameters: &["signature", "policy", "key-pair-id"],
        signature_parameters: &["signature", "policy", "key-pair-id", "expires"],
    },
    SigningScheme {
        required_parameters: &["sig", "sv", "sr"],
        signature_parameters: &[
            "sig", "sv", "sr", "sp", "st", "se", "sip", "spr", "si", "sdd", "skoid", "sktid",
            "skt", "ske", "sks", "skv", "saoid", "suoid", "scid", "jwt",
        ],
    },
];

/// Returns whether the parameter `name` belongs to the signature of a URL whose parameters have the
/// names `all_names`.
pub(crate) fn is_signature_parameter<'a>(
    all_names: impl Iterator<Item = &'a str> + Clone,
    name: &str,
) -> bool {
    let url_has = |parameter: &&str| {
        all_names
            .clone()
            .any(|other| other.eq_ignore_ascii_case(parameter))
    };
    let name = name.to_ascii_lowercase();
    SCHEMES
        .iter()
        .filter(|scheme| scheme.required_parameters.iter().all(url_has))
        .any(|scheme| scheme.signature_parameters.contains(&name.as_str()))
}

/// Returns whether a query has the signature of a known store.
pub(crate) fn is_signed(query: &str) -> bool {
    let names = query.split('&').filter_map(|pair| pair.split('=').next());
    let is_signature = |name| is_signature_parameter(names.clone(), name);
    names.clone().any(is_signature)
}

/// Returns whether a query has a signature of S3 or Google Cloud Storage. Those cover the method, so
/// the store would refuse a HEAD.
pub(crate) fn is_signed_for_one_method(query: &str) -> bool {
    let markers = [
        "x-amz-signature",
        "x-goog-signature",
        "awsaccesskeyid",
        "googleaccessid",
    ];
    let mut names = query.split('&').filter_map(|pair| pair.split('=').next());
    names.any(|name| markers.contains(&name.to_ascii_lowercase().as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_signature_parameters_are_removed() {
        for (query, expected_other_names) in [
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
            (
                "X-Amz-Date=c&X-Amz-Signature=d&x-amz-meta-a=1",
                "x-amz-meta-a",
            ),
            // These lack a required parameter, so they do not count as signatures.
            ("Signature=1", "Signature"),
            ("sig=1&sv=2", "sig sv"),
            ("X-Amz-Date=1", "X-Amz-Date"),
        ] {
            let names = query
                .split('&')
                .map(|pair| pair.split('=').next().unwrap_or_default());
            let other_names: Vec<&str> = names
                .clone()
                .filter(|name| !is_signature_parameter(names.clone(), name))
                .collect();
            assert_eq!(other_names.join(" "), expected_other_names, "{query}");
        }
    }
}
