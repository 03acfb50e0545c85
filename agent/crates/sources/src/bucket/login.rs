//! The credentials and settings for a bucket, under the names of the clouds' own variables.

use std::collections::BTreeMap;
use std::{env, fs};

use darter_common::bucket::Cloud::{self, Azure, Google, S3};
use serde::{Deserialize, Serialize};

use self::Kind::{Identity, Key, LocalSetting, Setting};

pub(super) const S3_ENDPOINT: &str = "AWS_ENDPOINT_URL";
pub(super) const S3_REGION: &str = "AWS_REGION";
pub(super) const AZURE_ACCOUNT: &str = "AZURE_STORAGE_ACCOUNT_NAME";
pub(super) const AZURE_KEY: &str = "AZURE_STORAGE_ACCOUNT_KEY";
pub(super) const AZURE_SAS: &str = "AZURE_STORAGE_SAS_TOKEN";
const GOOGLE_KEY: &str = "GOOGLE_SERVICE_ACCOUNT_KEY";
const GOOGLE_KEY_FILE: &str = "GOOGLE_APPLICATION_CREDENTIALS";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Key,
    Setting,
    /// A file or a service that has the process's own credentials.
    Identity,
    /// Says where the process's own credentials go.
    LocalSetting,
}

impl Kind {
    /// Returns whether a caller may supply it. The others would let a caller have the agent send
    /// any of its files to any server.
    fn is_portable(self) -> bool {
        matches!(self, Key | Setting)
    }
}

/// Each name is also a key of `object_store`, in lower case.
const VARIABLES: [(Cloud, &str, Kind); 23] = [
    (S3, "AWS_ACCESS_KEY_ID", Key),
    (S3, "AWS_SECRET_ACCESS_KEY", Key),
    (S3, "AWS_SESSION_TOKEN", Key),
    (S3, S3_REGION, Setting),
    (S3, S3_ENDPOINT, Setting),
    (S3, "AWS_WEB_IDENTITY_TOKEN_FILE", Identity),
    (S3, "AWS_CONTAINER_CREDENTIALS_FULL_URI", Identity),
    (S3, "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", Identity),
    (S3, "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", LocalSetting),
    (S3, "AWS_ROLE_ARN", LocalSetting),
    (S3, "AWS_ROLE_SESSION_NAME", LocalSetting),
    (S3, "AWS_ENDPOINT_URL_STS", LocalSetting),
    (S3, "AWS_METADATA_ENDPOINT", LocalSetting),
    (Google, GOOGLE_KEY, Key),
    (Google, GOOGLE_KEY_FILE, Identity),
    (Azure, AZURE_KEY, Key),
    (Azure, AZURE_SAS, Key),
    (Azure, "AZURE_CLIENT_SECRET", Key),
    (Azure, AZURE_ACCOUNT, Setting),
    (Azure, "AZURE_CLIENT_ID", Setting),
    (Azure, "AZURE_TENANT_ID", Setting),
    (Azure, "AZURE_FEDERATED_TOKEN_FILE", Identity),
    (Azure, "AZURE_AUTHORITY_HOST", LocalSetting),
];

/// The names under which a variable is looked for, in this order, if it has several.
const SPELLINGS: [(&str, &[&str]); 5] = [
    (S3_REGION, &[S3_REGION, "AWS_DEFAULT_REGION"]),
    (S3_ENDPOINT, &["AWS_ENDPOINT_URL_S3", S3_ENDPOINT]),
    (
        "AWS_METADATA_ENDPOINT",
        &["AWS_EC2_METADATA_SERVICE_ENDPOINT"],
    ),
    (AZURE_ACCOUNT, &[AZURE_ACCOUNT, "AZURE_STORAGE_ACCOUNT"]),
    (
        AZURE_KEY,
        &[AZURE_KEY, "AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCESS_KEY"],
    ),
];

/// The variables for one cloud. Without a key or an identity, the bucket is read anonymously.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketLogin(BTreeMap<String, String>);

impl BucketLogin {
    /// Returns the variables of this process.
    #[must_use]
    pub fn from_environment(cloud: Cloud) -> Self {
        Self::collect(cloud, |name| env::var(name).ok())
    }

    /// Parses a login file: lines of `NAME=VALUE`, a JSON object of those, or the key of a Google
    /// service account.
    ///
    /// # Errors
    /// Returns a message that does not quote the file.
    pub fn parse(cloud: Cloud, text: &str) -> Result<Self, String> {
        let text = text.trim_start_matches('\u{feff}').trim();
        let is_google_key = |text: &str| text.contains("\"private_key\"");
        let mut variables: BTreeMap<String, String> = if text.starts_with('{') {
            serde_json::from_str(text).unwrap_or_default()
        } else {
            parse_lines(text)?
        };
        // A Secret has the key under any name.
        let texts = variables.values().map(String::as_str).chain([text]);
        let key = texts.map(str::to_owned).find(|text| is_google_key(text));
        variables.extend(key.map(|key| (GOOGLE_KEY.to_owned(), key)));
        let login = Self(variables).portable(cloud);
        if login.0.is_empty() {
            return Err(format!("it must have {}", Self::usual_variables(cloud)));
        }
        Ok(login)
    }

    /// Returns what another process may be given. A key in a file is read for it.
    ///
    /// # Errors
    /// If that file cannot be read.
    pub fn for_agent(mut self, cloud: Cloud) -> Result<Self, String> {
        if let Some(path) = self.0.remove(GOOGLE_KEY_FILE) {
            let key = fs::read_to_string(path);
            let key = key.map_err(|error| format!("{GOOGLE_KEY_FILE} cannot be read: {error}"))?;
            self.0.entry(GOOGLE_KEY.to_owned()).or_insert(key);
        }
        Ok(self.portable(cloud))
    }

    /// Drops all but the keys and settings.
    #[must_use]
    pub fn portable(self, cloud: Cloud) -> Self {
        let variables = BTreeMap::from_iter(
            self.0
                .into_iter()
                .map(|(name, value)| (name.to_uppercase(), value)),
        );
        let mut login = Self::collect(cloud, |name| variables.get(name).cloned());
        login
            .0
            .retain(|name, _| kind_of(name).is_some_and(Kind::is_portable));
        login
    }

    /// Adds the variables of this process, unless the login has a key of its own.
    #[must_use]
    pub fn or_environment(self, cloud: Cloud) -> Self {
        if self.has_key() {
            return self;
        }
        let mut login = Self::from_environment(cloud);
        login.0.extend(self.0);
        login
    }

    #[must_use]
    pub fn has_key(&self) -> bool {
        self.has(Key)
    }

    /// Returns whether a variable names another store than those of `other` do.
    #[must_use]
    pub fn names_other_store_than(&self, other: &Self) -> bool {
        let differs = |name| {
            self.get(name)
                .is_some_and(|value| other.get(name) != Some(value))
        };
        differs(S3_ENDPOINT) || differs(AZURE_ACCOUNT) && other.get(AZURE_ACCOUNT).is_some()
    }

    /// Returns the store's URL, if a variable has one.
    #[must_use]
    pub fn endpoint(&self) -> Option<&str> {
        self.get(S3_ENDPOINT)
    }

    pub(super) fn has_credentials(&self) -> bool {
        self.has(Key) || self.has(Identity)
    }

    /// Returns whether the pod's variables name the service that has its credentials.
    pub(super) fn names_container_service(&self) -> bool {
        let mut names = self.0.keys();
        names.any(|name| name.starts_with("AWS_CONTAINER_CREDENTIALS"))
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns the variables as options of `object_store`.
    pub(super) fn options(&self) -> impl Iterator<Item = (String, &str)> {
        let variables = self.0.iter();
        variables.map(|(name, value)| (name.to_lowercase(), value.as_str()))
    }

    pub(super) fn usual_variables(cloud: Cloud) -> &'static str {
        match cloud {
            S3 => "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            Google => "a service account's key, as in GOOGLE_APPLICATION_CREDENTIALS",
            Azure => "AZURE_STORAGE_ACCOUNT with AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN",
        }
    }

    fn has(&self, kind: Kind) -> bool {
        self.0.keys().any(|name| kind_of(name) == Some(kind))
    }

    fn collect(cloud: Cloud, look_up: impl Fn(&str) -> Option<String>) -> Self {
        let variable = |(_, name, _): &(Cloud, &str, Kind)| {
            let spellings = SPELLINGS.iter().find(|(canonical, _)| canonical == name);
            let spellings = spellings.map_or(std::slice::from_ref(name), |(_, names)| names);
            let values = spellings.iter().filter_map(|name| look_up(name));
            // `echo KEY | base64` leaves a line break in a Secret.
            let mut values = values.map(|value| value.trim().to_owned());
            Some(((*name).to_owned(), values.find(|value| !value.is_empty())?))
        };
        let of_cloud = VARIABLES.iter().filter(|(owner, ..)| *owner == cloud);
        Self(of_cloud.filter_map(variable).collect())
    }
}

fn kind_of(name: &str) -> Option<Kind> {
    let variable = VARIABLES.iter().find(|(_, known, _)| *known == name);
    variable.map(|(.., kind)| *kind)
}

/// Reads the lines of a file for a shell, for systemd or for AWS's programs.
fn parse_lines(text: &str) -> Result<BTreeMap<String, String>, String> {
    let mut variables = BTreeMap::new();
    for (name, value) in text.lines().filter_map(|line| line.split_once('=')) {
        let name = match name.trim().trim_start_matches("export ") {
            "region" => S3_REGION.to_owned(),
            "endpoint_url" => S3_ENDPOINT.to_owned(),
            name => name.to_uppercase(),
        };
        let (value, _comment) = value.split_once(" #").unwrap_or((value, ""));
        let value = value.trim().trim_matches(['"', '\'']).to_owned();
        let is_known = kind_of(&name).is_some();
        if variables.insert(name, value).is_some() && is_known {
            return Err("it sets a variable twice: keep only one profile".to_owned());
        }
    }
    Ok(variables)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_login_is_read_as_people_save_it() {
        let expected = json!({"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "a/b="});
        for text in [
            "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=a/b=",
            "\u{feff}# ours\r\nexport AWS_ACCESS_KEY_ID='id'\r\nexport AWS_SECRET_ACCESS_KEY=\"a/b=\"\r\n",
            "[default]\naws_access_key_id = id # ours\naws_secret_access_key = a/b=\n",
            r#"{"AWS_ACCESS_KEY_ID": "id\n", "AWS_SECRET_ACCESS_KEY": "a/b=", "other": "x"}"#,
        ] {
            assert_eq!(json!(BucketLogin::parse(S3, text).unwrap()), expected);
        }
    }

    #[test]
    fn a_google_key_is_a_file_or_any_value_of_a_secret() {
        let key = json!({"type": "service_account", "private_key": "k"}).to_string();
        for text in [key.clone(), json!({"key.json": key}).to_string()] {
            let login = BucketLogin::parse(Google, &text).unwrap();
            assert_eq!(login.get(GOOGLE_KEY), Some(key.as_str()));
        }
    }

    #[test]
    fn a_login_cannot_name_a_file_of_the_agent_or_mix_two_profiles() {
        for text in [
            "AWS_WEB_IDENTITY_TOKEN_FILE=/etc/shadow\nAWS_ENDPOINT_URL_STS=https://elsewhere",
            "[a]\naws_access_key_id = secret\n[b]\naws_access_key_id = secret",
            "secret",
        ] {
            let error = BucketLogin::parse(S3, text).err().unwrap();
            assert!(!error.contains("secret") && !error.contains("shadow"));
        }
    }
}
