//! Imports the key `dfget_flags` from a configuration of dfdaemon, the proxy of Dragonfly v1. It
//! lists the flags that dfdaemon passes to its downloader `dfget` for each download.
//!
//! <https://github.com/dragonflyoss/Dragonfly/blob/v1.0.6/cmd/dfget/app/root.go>

use super::{Importer, YamlNode, any_text, keys, port_or_zero};

/// The short names of flags, each with its long name.
const SHORT_NAMES: [(&str, &str); 9] = [
    ("-u", "--url"),
    ("-o", "--output"),
    ("-s", "--locallimit"),
    ("-e", "--timeout"),
    ("-m", "--md5"),
    ("-i", "--identifier"),
    ("-p", "--pattern"),
    ("-f", "--filter"),
    ("-n", "--node"),
];

/// Flags that take no value.
const SWITCHES: [&str; 7] = [
    "--insecure",
    "--notbs",
    "--dfdaemon",
    "--showbar",
    "-b",
    "--console",
    "--verbose",
];

/// Flags that dfdaemon sets itself or that only affect the terminal. They are dropped silently.
const SILENTLY_DROPPED: [&str; 4] = ["--dfdaemon", "--showbar", "-b", "--console"];

impl Importer<'_> {
    /// Imports the supported flags from the YAML `list`. The user is told about each unsupported
    /// flag that is not in `SILENTLY_DROPPED`.
    pub(super) fn import_dfget_flags(&mut self, list: &YamlNode) {
        const V1_KEY: &str = "dfget_flags";
        let items = self.reader.list(list, V1_KEY).iter();
        let words: Vec<_> = items
            .filter_map(|item| Some((item, self.reader.scalar(item, V1_KEY, any_text)?)))
            .collect();
        let mut words = words.into_iter();
        while let Some((flag_node, word)) = words.next() {
            let (name, inline_value) = match word.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (word.as_str(), None),
            };
            let name = SHORT_NAMES
                .iter()
                .find(|(short, _)| *short == name)
                .map_or(name, |(_, long)| *long);
            let (value_node, value) = match (inline_value, SWITCHES.contains(&name)) {
                (Some(value), _) => (flag_node, value),
                (None, true) => (flag_node, String::new()),
                (None, false) => match words.next() {
                    Some((next_node, value)) => (next_node, value),
                    None => {
                        self.reader.report_problem_at(
                            &flag_node.location,
                            V1_KEY,
                            format!("{name} has no value"),
                        );
                        return;
                    }
                },
            };
            self.import_dfget_flag(flag_node, name, value_node, value);
        }
    }

    /// Imports one flag into darter's configuration, which is the *result* of the import.
    /// `flag_node` and `value_node` are the list's items with the flag's name and with its value.
    /// For `--port=1`, they are the same item.
    fn import_dfget_flag(
        &mut self,
        flag_node: &YamlNode,
        name: &str,
        value_node: &YamlNode,
        value: String,
    ) {
        let v1_key = format!("dfget_flags {name}");
        match name {
            "--ip" if value == "0.0.0.0" || value == "::" => {
                self.add_note(
                    &flag_node.location,
                    &v1_key,
                    "left out: this address cannot be advertised; the agent detects its own",
                );
            }
            "--ip" => self.set_result_key("node.advertise", &v1_key, value_node, value),
            "--port" => match port_or_zero(&value) {
                // With 0, Dragonfly v1 chooses a port by itself, so `peer.listen` is left as it is.
                Ok(0) => {}
                Ok(port) => self.set_result_key(
                    "peer.listen",
                    &v1_key,
                    value_node,
                    format!("0.0.0.0:{port}"),
                ),
                Err(message) => {
                    self.reader
                        .report_problem_at(&value_node.location, v1_key, message)
                }
            },
            "--expiretime" => {
                self.set_result_key("cache.idle", &v1_key, value_node, value);
                let message = "became cache.idle. If you remove cache.idle, blobs stay until their \
                    space is needed, so nodes that pull later still find them on peers";
                self.add_note(&flag_node.location, &v1_key, message);
            }
            // The value lists the query parameters that Dragonfly v1 ignores in all URLs. It
            // becomes the `filter` of each imported proxy rule, except the `direct` ones, which
            // bypass the swarm.
            "--filter" => self.ignored_query_parameters = Some(value),
            "--locallimit" => self.set_result_key("limits.per_task", &v1_key, value_node, value),
            "--totallimit" => {
                self.set_result_key("limits.download", &v1_key, value_node, value.as_str());
                self.set_result_key("limits.upload", &v1_key, value_node, value);
            }
            _ if SILENTLY_DROPPED.contains(&name) => {}
            _ => {
                self.add_note(
                    &flag_node.location,
                    &v1_key,
                    keys::unsupported_note(name).unwrap_or("left out: not a flag of dfget v1"),
                );
            }
        }
    }
}
