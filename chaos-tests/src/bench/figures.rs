//! Turns measurements into comparable figures.

use serde_json::{Map, Value, json};

use super::course::CourseTraffic;
use super::usage::DaemonUsage;
use crate::lab::netns::seconds;

/// Above this CPU utilisation, a run measures the machine rather than the contestant.
const BUSY_SHARE_MAX: f64 = 0.8;

pub(crate) const GIB: f64 = (1_u64 << 30) as f64;
pub(crate) const MIB: f64 = (1_u64 << 20) as f64;

/// The link rates that bound a rollout, in Mb/s.
#[derive(Clone, Debug)]
pub(crate) struct LinkRates {
    /// Uplink of the initial holder: the registry or a neighbour.
    pub(crate) source: f64,
    /// Downlink of every downloading node.
    pub(crate) down: f64,
    /// Uplink of each downloading node.
    pub(crate) ups: Vec<f64>,
}

impl LinkRates {
    /// Returns the minimum time in seconds to distribute `bytes` to nodes that start together. The
    /// source must send one copy, each node must receive one, and all uplinks together must carry
    /// one per node (Kumar and Ross, "Peer-Assisted File Distribution: The Minimum Distribution
    /// Time", HotWeb 2006).
    pub(crate) fn fluid_bound(&self, bytes: u64) -> f64 {
        let all = self.source + self.ups.iter().sum::<f64>();
        seconds(
            bytes,
            self.source.min(self.down).min(all / self.ups.len() as f64),
        )
    }

    /// Returns [`LinkRates::fluid_bound`] adjusted for a last node that starts `last_start` seconds
    /// after the first.
    pub(crate) fn bound(&self, bytes: u64, last_start: f64) -> f64 {
        self.fluid_bound(bytes)
            .max(last_start + seconds(bytes, self.down))
    }
}

/// One client's times, in seconds since the first client started.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Times {
    /// The time at which it requested the manifest or submitted the torrent.
    pub(crate) began: f64,
    /// The time at which it received the last byte.
    pub(crate) ended: f64,
    /// The time to first byte of the first layer, if the contestant reports it.
    pub(crate) first_byte: Option<f64>,
    /// The time from the client's own start to the first byte of any blob, likewise.
    pub(crate) first_any_byte: Option<f64>,
}

/// The measurements of one run.
#[derive(Clone, Debug)]
pub(crate) struct Measured {
    /// The clients that were expected to finish, in no particular order.
    pub(crate) times: Vec<Times>,
    /// Whether each client's time counts from its own start instead of the first client's.
    pub(crate) from_own_start: bool,
    /// The theoretical minimum time, if there is one.
    pub(crate) bound: Option<f64>,
    pub(crate) wanted_bytes: u64,
    pub(crate) traffic: CourseTraffic,
    /// The node that had the image before the run.
    pub(crate) holder: Option<usize>,
    /// The contestant's daemons on the nodes.
    pub(crate) nodes: DaemonUsage,
    /// Its central services, if it has any.
    pub(crate) hub: Option<DaemonUsage>,
    /// The nodes' containerds, if those are the clients.
    pub(crate) containerds: Option<DaemonUsage>,
    /// Bytes received from peers, if the contestant reports them.
    pub(crate) peer_bytes: Option<u64>,
    /// CPU utilisation of the benchmark's processes, and of the whole machine.
    pub(crate) own_share: f64,
    pub(crate) machine_share: f64,
}

impl Measured {
    /// Returns the fields of the run's output line.
    pub(crate) fn json(&self) -> Value {
        let base = |times: &Times| {
            if self.from_own_start {
                times.began
            } else {
                0.0
            }
        };
        let took: Vec<f64> = self
            .times
            .iter()
            .map(|times| times.ended - base(times))
            .collect();
        let last = took.iter().copied().fold(0.0, f64::max);
        let middle = median(&took).unwrap_or_default();
        let first_bytes: Vec<f64> = self
            .times
            .iter()
            .filter_map(|times| times.first_byte)
            .collect();
        let first_any_bytes: Vec<f64> = self
            .times
            .iter()
            .filter_map(|times| times.first_any_byte)
            .collect();
        let per_wanted = |bytes: u64| rounded(bytes as f64 / self.wanted_bytes.max(1) as f64);
        let delivered_bytes = self.wanted_bytes * self.times.len() as u64;
        let peer_bytes = self.peer_bytes.filter(|bytes| *bytes > 0);
        let traffic = &self.traffic;
        let logged = &self.traffic.logged;
        json!({
            "clients": self.times.len(),
            "measured_from": if self.from_own_start {
                "each client's own start, to its finish"
            } else {
                "the first client's start, to each client's own finish"
            },
            "last_start_s": rounded(self.times.iter().map(|times| times.began).fold(0.0, f64::max)),
            "last_s": rounded(last),
            "median_s": rounded(middle),
            "bound_s": self.bound.map(rounded),
            "last_ratio": self.bound.map(|bound| rounded(last / bound)),
            "median_ratio": self.bound.map(|bound| rounded(middle / bound)),
            "first_byte_s": median(&first_bytes).map(rounded),
            "first_byte_max_s": first_bytes.iter().copied().reduce(f64::max).map(rounded),
            "first_any_byte_s": median(&first_any_bytes).map(rounded),
            "wanted_bytes": self.wanted_bytes,
            "registry_body_bytes": logged.blob_bytes,
            "registry_interface_bytes": traffic.registry_bytes,
            "registry_share": per_wanted(logged.blob_bytes),
            "interface_share": per_wanted(traffic.registry_bytes),
            "holder_share": self.holder.map(|node| per_wanted(traffic.nodes_bytes[node])),
            "hub_share": self.hub.map(|_| per_wanted(traffic.hub_bytes)),
            "requests": logged.requests,
            "manifest_requests": logged.manifest_requests(),
            "blob_requests": logged.blob_requests(),
            "peer_bytes": self.peer_bytes,
            "cpu_s": rounded(self.nodes.cpu),
            "cpu_s_per_node": rounded(self.nodes.cpu / traffic.nodes_bytes.len() as f64),
            "cpu_kernel_s": rounded(self.nodes.cpu_kernel),
            "cpu_s_per_gib": rounded(self.nodes.cpu * GIB / delivered_bytes.max(1) as f64),
            "cpu_s_per_gib_from_peers":
                peer_bytes.map(|bytes| rounded(self.nodes.cpu * GIB / bytes as f64)),
            "hub_cpu_s": self.hub.map(|hub| rounded(hub.cpu)),
            "containerd_cpu_s": self.containerds.map(|all| rounded(all.cpu)),
            "peak_rss_mib": self.nodes.peak_memory_bytes.map(|bytes| rounded(bytes as f64 / MIB)),
            "own_share": rounded(self.own_share),
            "machine_share": rounded(self.machine_share),
            "busy": busy(self.own_share, self.machine_share),
        })
    }
}

/// Returns the cause if the CPUs were saturated: the benchmark's own processes, or at least partly
/// other ones.
fn busy(own_share: f64, machine_share: f64) -> Option<&'static str> {
    if own_share > BUSY_SHARE_MAX {
        Some("own")
    } else {
        (machine_share > BUSY_SHARE_MAX).then_some("others")
    }
}

/// Returns the median of each figure across output lines.
pub(crate) fn medians(lines: &[&Value]) -> Map<String, Value> {
    let Some(keys) = lines.first().and_then(|line| line.as_object()) else {
        return Map::new();
    };
    let figures = keys.keys().filter(|key| *key != "run").filter_map(|key| {
        let values: Vec<f64> = lines.iter().filter_map(|line| line[key].as_f64()).collect();
        Some((key.clone(), json!(rounded(median(&values)?))))
    });
    figures.collect()
}

/// Returns the median, or `None` for an empty slice.
pub(crate) fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let upper = *sorted.get(sorted.len() / 2)?;
    let lower = if sorted.len().is_multiple_of(2) {
        sorted[sorted.len() / 2 - 1]
    } else {
        upper
    };
    Some(f64::midpoint(lower, upper))
}

/// Merges the keys of one JSON object into another.
pub(crate) fn extend(into: &mut Value, from: Value) {
    if let (Some(into), Value::Object(from)) = (into.as_object_mut(), from) {
        into.extend(from);
    }
}

/// Rounds to four decimals. Further digits are noise and hard to read.
pub(crate) fn rounded(value: f64) -> f64 {
    (value * 1e4).round() / 1e4
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::registry::RegistryTraffic;

    const MB: u64 = 1_000_000;

    fn near(left: f64, right: f64) -> bool {
        (left - right).abs() < 1e-9
    }

    #[test]
    fn the_slowest_of_three_bounds_counts() {
        let links = |source, down, ups: &[f64]| LinkRates {
            source,
            down,
            ups: ups.to_vec(),
        };
        // 8 Mb at 8 Mb/s.
        let second = seconds(MB, 8.0);
        for (links, bound, why) in [
            (
                links(8.0, 80.0, &[80.0; 4]),
                second,
                "the source sends it once",
            ),
            (
                links(80.0, 8.0, &[80.0; 4]),
                second,
                "each node receives it",
            ),
            (
                links(8.0, 80.0, &[2.0; 4]),
                4.0 * 8.0 / 16.0 * second,
                "four copies over 8 + 4 x 2 Mb/s",
            ),
            (
                links(8.0, 8.0, &[8.0]),
                second,
                "one node alone: its uplink is of no use to it",
            ),
            (
                links(100.0, 100.0, &[&[100.0; 14][..], &[25.0; 2]].concat()),
                16.0 * 8.0 / 1550.0 * second,
                "16 copies over 100 + 1450 Mb/s are slower than one over 100",
            ),
        ] {
            assert!(near(links.fluid_bound(MB), bound), "{why}");
        }
    }

    #[test]
    fn a_late_start_moves_the_bound_only_where_it_is_the_slowest() {
        let links = LinkRates {
            source: 8.0,
            down: 80.0,
            ups: vec![80.0; 4],
        };
        let fluid = links.fluid_bound(MB);
        assert!(near(links.bound(MB, 0.0), fluid));
        assert!(
            near(links.bound(MB, 0.5), fluid),
            "0.5 s and a tenth of a second for the last node"
        );
        assert!(near(links.bound(MB, 3.0), 3.0 + seconds(MB, 80.0)));
    }

    #[test]
    fn a_median_is_in_the_middle() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0, 3.0, 2.0]), Some(2.5));
    }

    #[test]
    fn above_four_fifths_the_machine_was_busy_and_somebody_is_to_blame() {
        assert_eq!(busy(0.8, 0.8), None);
        assert_eq!(busy(0.81, 0.9), Some("own"));
        assert_eq!(busy(0.5, 0.81), Some("others"));
    }

    #[test]
    fn a_line_has_ratios_beside_the_figures() {
        let times = |began, ended, first_byte| Times {
            began,
            ended,
            first_byte: Some(first_byte),
            first_any_byte: Some(first_byte / 2.0),
        };
        let usage = |cpu| DaemonUsage {
            cpu,
            cpu_kernel: 0.25,
            peak_memory_bytes: Some(3 << 20),
        };
        let mut measured = Measured {
            times: vec![
                times(0.0, 4.0, 0.1),
                times(1.0, 6.0, 0.3),
                times(3.0, 5.0, 0.2),
            ],
            from_own_start: false,
            bound: Some(4.0),
            wanted_bytes: 100,
            traffic: CourseTraffic {
                logged: RegistryTraffic {
                    blob_bytes: 102,
                    requests: [("pings", 3)].into(),
                },
                registry_bytes: 110,
                hub_bytes: 300,
                nodes_bytes: vec![140, 20, 30, 40],
            },
            holder: Some(0),
            nodes: usage(1.0),
            hub: Some(usage(7.0)),
            containerds: Some(usage(9.0)),
            peer_bytes: Some(1 << 29),
            own_share: 0.5,
            machine_share: 0.6,
        };
        let line = measured.json();
        for (key, value) in [
            ("last_s", 6.0),
            ("median_s", 5.0),
            ("first_byte_s", 0.2),
            ("first_byte_max_s", 0.3),
            ("last_ratio", 1.5),
            ("median_ratio", 1.25),
            ("registry_share", 1.02),
            ("interface_share", 1.1),
            ("cpu_s_per_gib_from_peers", 2.0),
            ("first_any_byte_s", 0.1),
            ("holder_share", 1.4),
            ("hub_share", 3.0),
            ("cpu_s", 1.0),
            ("cpu_s_per_node", 0.25),
            ("hub_cpu_s", 7.0),
            ("containerd_cpu_s", 9.0),
            ("cpu_kernel_s", 0.25),
            ("peak_rss_mib", 3.0),
            ("last_start_s", 3.0),
        ] {
            assert_eq!(line[key], json!(value), "{key}");
        }
        assert_eq!(
            (&line["busy"], &line["requests"]),
            (&Value::Null, &json!({"pings": 3}))
        );

        measured.from_own_start = true;
        let line = measured.json();
        assert_eq!(
            (&line["last_s"], &line["median_s"], &line["first_byte_s"]),
            (&json!(5.0), &json!(4.0), &json!(0.2))
        );
    }

    #[test]
    fn medians_are_taken_figure_by_figure() {
        let run = |last, first_byte: Option<f64>| {
            json!({
                "run": 1,
                "last_s": last,
                "first_byte_s": first_byte,
                "a": "b",
            })
        };
        let runs = [run(3.0, None), run(1.0, Some(5.0)), run(2.0, Some(7.0))];
        assert_eq!(
            json!(medians(&runs.each_ref())),
            json!({"last_s": 2.0, "first_byte_s": 6.0})
        );
        assert_eq!(medians(&[]), Map::new());
    }
}
