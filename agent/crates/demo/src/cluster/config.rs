//! Generates the configuration file of one agent in the cluster that `darter demo` starts.

use std::net::SocketAddr;
use std::path::Path;

use serde_json::{Value, json};

use super::Addresses;

/// The cluster's name in every agent's configuration.
const CLUSTER: &str = "demo";

/// The inputs for one agent's file.
pub(super) struct AgentConfig<'a> {
    pub(super) name: &'a str,
    /// The absolute path of the agent's directory, which has its cache, and its certificate and key
    /// for TLS interception.
    pub(super) directory: &'a Path,
    /// The file with the cluster's secret.
    pub(super) secret_file: &'a Path,
    pub(super) own_addresses: &'a Addresses,
    /// The addresses of all agents, including this one.
    pub(super) all_agent_addresses: &'a [Addresses],
    pub(super) registry: SocketAddr,
    /// The certificate of the registry's CA, or `None` if the registry uses plain HTTP.
    pub(super) ca_file: Option<&'a Path>,
    /// Settings that replace the generated ones, or null. See `merge`.
    pub(super) overrides: &'a Value,
}

impl AgentConfig<'_> {
    pub(super) fn yaml(&self) -> Result<String, serde_saphyr::ser::Error> {
        serde_saphyr::to_string(&self.value())
    }

    fn value(&self) -> Value {
        let others = self
            .all_agent_addresses
            .iter()
            .filter(|other| *other != self.own_addresses);
        let others: Vec<String> = others.map(|other| other.gossip.to_string()).collect();
        let discovery = if others.is_empty() {
            json!([])
        } else {
            json!([{"static": {"addresses": others}}])
        };
        let registry_settings = match self.ca_file {
            Some(ca_file) => json!({"ca_file": ca_file}),
            None => json!({"insecure_http": true}),
        };
        let mut value = json!({
            "node": {"name": self.name, "cluster": CLUSTER, "advertise": self.own_addresses.peer.ip()},
            // The agents should stop quickly, and they accept no shorter drain.
            "drain": "4s",
            "secret_file": self.secret_file,
            "proxy": {"listen": self.own_addresses.proxy},
            "peer": {"listen": self.own_addresses.peer},
            "gossip": {"listen": self.own_addresses.gossip},
            "admin": {"listen": self.own_addresses.admin},
            "discovery": discovery,
            // The caches last only minutes, so the agents need not leave any part of the disk free.
            "cache": {"dir": self.directory.join("cache"), "min_free": "0%"},
            "hijack": {
                "cert": self.directory.join("hijack.crt"),
                "key": self.directory.join("hijack.key"),
                "hosts": [self.registry.to_string()],
            },
            "registries": {self.registry.to_string(): registry_settings},
        });
        merge(&mut value, self.overrides);
        disable_default_internet_servers(&mut value);
        value
    }
}

/// Turns off each key whose default is a server on the internet, such as huggingface.co, unless
/// `config` sets that key.
pub fn disable_default_internet_servers(config: &mut Value) {
    for (section, key) in [
        ("endpoints", "hf"),
        ("endpoints", "pypi"),
        ("registry_mirror", "remote"),
    ] {
        // This assignment changes only a missing key, for which indexing inserts a null. The agent
        // reads a null as "off", and would use the default for a missing key.
        config[section][key] = config[section][key].take();
    }
}

/// Merges `overrides` into `base`. Mappings merge recursively. A null leaves a value in `base`
/// unchanged, and is inserted if `base` lacks the key. Any other value replaces the one in `base`.
fn merge(base: &mut Value, overrides: &Value) {
    match (base, overrides) {
        (_, Value::Null) => {}
        (Value::Object(base), Value::Object(overrides)) => {
            for (key, overrides) in overrides {
                merge(base.entry(key.clone()).or_insert(Value::Null), overrides);
            }
        }
        (base, overrides) => *base = overrides.clone(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn addresses(last_octet: u8) -> Addresses {
        let at = |port| SocketAddr::from(([127, 77, 0, last_octet], port));
        Addresses {
            proxy: at(65_001),
            peer: at(15_001),
            gossip: at(8002),
            admin: at(15_003),
        }
    }

    fn rendered(
        all_agent_addresses: &[Addresses],
        ca_file: Option<&Path>,
        overrides: &Value,
    ) -> Value {
        let config = AgentConfig {
            name: "agent-1",
            directory: Path::new("/demo/with space/agent-1"),
            secret_file: Path::new("/demo/secret"),
            own_addresses: &all_agent_addresses[0],
            all_agent_addresses,
            registry: "127.77.0.1:5000".parse().unwrap(),
            ca_file,
            overrides,
        };
        let yaml = config.yaml().unwrap();
        let value: Value = serde_saphyr::from_str(&yaml).unwrap();
        // Strings must not come back as numbers or booleans.
        assert_eq!(value, config.value(), "{yaml}");
        value
    }

    #[test]
    fn the_file_has_the_expected_keys() {
        let all = [addresses(2), addresses(3), addresses(4)];
        let value = rendered(&all, Some(Path::new("/demo/ca.crt")), &Value::Null);
        assert_eq!(
            value["node"],
            json!({"name": "agent-1", "cluster": "demo", "advertise": "127.77.0.2"})
        );
        assert_eq!(value["proxy"]["listen"], "127.77.0.2:65001");
        assert_eq!(value["peer"]["listen"], "127.77.0.2:15001");
        assert_eq!(value["gossip"]["listen"], "127.77.0.2:8002");
        assert_eq!(value["admin"]["listen"], "127.77.0.2:15003");
        let others = ["127.77.0.3:8002", "127.77.0.4:8002"];
        assert_eq!(
            value["discovery"],
            json!([{"static": {"addresses": others}}])
        );
        assert_eq!(
            value["registries"],
            json!({"127.77.0.1:5000": {"ca_file": "/demo/ca.crt"}})
        );
        assert_eq!(value["hijack"]["hosts"], json!(["127.77.0.1:5000"]));
        assert_eq!(
            value["hijack"]["key"],
            "/demo/with space/agent-1/hijack.key"
        );
        assert_eq!(value["cache"]["dir"], "/demo/with space/agent-1/cache");
    }

    #[test]
    fn a_single_agent_has_no_discovery_and_a_registry_without_a_ca_gets_insecure_http() {
        let value = rendered(&[addresses(2)], None, &Value::Null);
        assert_eq!(value["discovery"], json!([]));
        assert_eq!(
            value["registries"],
            json!({"127.77.0.1:5000": {"insecure_http": true}})
        );
    }

    #[test]
    fn no_default_leads_to_a_public_host() {
        let overrides = json!({"endpoints": {"hf": "http://127.77.0.1"}});
        let value = rendered(&[addresses(2)], None, &overrides);
        assert_eq!(value["endpoints"]["hf"], "http://127.77.0.1");
        // The generated keys are laid over the agent's defaults, whose public hosts all use HTTPS.
        let mut config: Value = serde_saphyr::from_str(&darter_config::defaults::yaml()).unwrap();
        assert!(config.to_string().contains("https://"));
        for (section, keys) in value.as_object().unwrap() {
            for (key, generated_value) in keys.as_object().into_iter().flatten() {
                config[section][key] = generated_value.clone();
            }
        }
        assert!(!config.to_string().contains("https://"), "{config}");
    }

    #[test]
    fn overrides_replace_what_they_name_and_nothing_else() {
        let overrides = json!({
            "cache": {"max_size": "64MiB"}, "hijack": {"hosts": []}, "verify": "before_stream"
        });
        let value = rendered(&[addresses(2)], None, &overrides);
        let expected =
            json!({"dir": "/demo/with space/agent-1/cache", "min_free": "0%", "max_size": "64MiB"});
        assert_eq!(value["cache"], expected);
        assert_eq!(value["hijack"]["hosts"], json!([]));
        assert_eq!(value["verify"], "before_stream");
    }
}
